"""Long runs on whole nodes. Start one with `python -m benchmarks.scenarios.NAME`."""
