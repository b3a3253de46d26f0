"""Batches between JSON and commands in one pass over all items: `native/batches.pyx`, None where it was not compiled.

The item-by-item path in `jobs.py`, `attempts.py` and `answers.py` is the specification: what is read here gives the same commands, what is
written here the same bytes, and whatever looks the least unusual (an error, an escaped name, a number with an exponent) is left to it.
"""

from typing import Final

from wheelsched._native import compiled

BATCHES: Final = compiled("batches")
