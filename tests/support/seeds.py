"""How many random seeds a simulation runs. Pinned seeds and mutants always run."""

import os


def random_seeds(count: int) -> range:
    """Return `count` seeds, which is what CI can afford. `make sim MODEL=seeds` multiplies them."""
    return range(count * int(os.environ.get("COVEY_SEEDS_FACTOR", "1")))
