"""Hands ready jobs to the workers that are waiting on this node."""
