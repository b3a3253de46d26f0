"""Loads timers from disk, and fires their jobs when they fall due."""
