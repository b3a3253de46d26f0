"""Example applications. Each folder has its own README."""
