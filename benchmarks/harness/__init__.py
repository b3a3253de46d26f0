"""What the benchmarks share: a fast HTTP client, node processes, background load, faulty handlers and result tables."""
