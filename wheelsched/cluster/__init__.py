"""Runs the Raft groups across nodes."""
