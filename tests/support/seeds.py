"""Seeds are fixed, so that no failure of chance blocks an unrelated change. `make test-random` sets
MQLITE_RANDOM_SEEDS, which makes them random."""

import os
import random

ARE_RANDOM = bool(os.environ.get("MQLITE_RANDOM_SEEDS"))


def choose(variable):
    """Returns a test's seed. The environment variable overrides it, to repeat a failed run."""
    default = random.SystemRandom().randrange(2**32) if ARE_RANDOM else 1
    seed = int(os.environ.get(variable) or default)
    print(f"to repeat this run: {variable}={seed}")
    return seed
