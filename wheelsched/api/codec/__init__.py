"""Converts between JSON and the model."""
