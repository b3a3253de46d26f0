"""Short measurements of one layer each. Every module has `run(size)`, which `benchmarks.run` finds and calls."""
