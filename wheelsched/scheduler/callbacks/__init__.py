"""Hands ready callbacks to the executor, as fast as their receivers can take them."""
