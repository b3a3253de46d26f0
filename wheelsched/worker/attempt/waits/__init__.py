"""A handler's sleeps, and its waits for signals."""
