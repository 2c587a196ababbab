#!/bin/sh
# Print the path of a Python version, such as 3.15: from PATH, or else installed into .cache/ by micromamba.
set -eu
version=$1
prefix=$(cd "$(dirname "$0")/.." && pwd)/.cache/python$version
if "python$version" -c 'import ensurepip' 2>/dev/null; then
    command -v "python$version"
    exit
fi
if [ ! -x "$prefix/bin/python" ]; then
    if ! command -v micromamba >/dev/null; then
        echo "put python$version or micromamba on PATH" >&2
        exit 1
    fi
    micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge "python=$version" >&2
fi
echo "$prefix/bin/python"
