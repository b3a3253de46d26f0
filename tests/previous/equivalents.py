"""Definitions in test files that differ from the last release's only in a size, or in how they start and wait for processes.

Such a change does not make `make test-previous` run the released test. Never list one that changes how the product is called or what is
asserted. `python -m tests.previous.repeats FILE NAME...` prints an entry. Its digest covers both versions, so any further change voids it.
"""

EQUIVALENTS = {}
