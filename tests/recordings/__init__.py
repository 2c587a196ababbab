"""Recorded behavior of the two original systems; see README.md."""

import gzip
import json
from pathlib import Path


def read(name):
    content = gzip.decompress(Path(__file__).with_name(f"{name}.gz").read_bytes())
    return [json.loads(line) for line in content.split(b"\n") if line]
