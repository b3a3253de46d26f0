"""A running worker: it claims jobs, follows their attempts and drains. Start with `runner.py`."""
