"""Seeds for the tests that try new random histories on every run."""

import os
import random


def fresh_seeds(count: int, below: int = 2**32) -> list[int]:
    """Return new random seeds. CI gets the same ones each time, so that its verdict depends only on the change under test."""
    is_fixed = os.environ.get("CI") and not os.environ.get("WHEELSCHED_TEST_ALL")  # The release check always tries new ones.
    source = random.Random(1) if is_fixed else random.SystemRandom()
    return [source.randrange(below) for _ in range(count)]


def fresh_seed(below: int = 2**32) -> int:
    return fresh_seeds(1, below)[0]
