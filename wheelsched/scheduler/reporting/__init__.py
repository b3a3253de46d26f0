"""Reads the leader's memory for listings, diagnostics and metrics."""
