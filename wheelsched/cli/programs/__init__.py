"""The workers that run programs. They share options and output with both `cli/worker.py` and `cli/importing/`."""
