"""The state of a request, and the state that requests share."""
