"""Handlers for the messages that clients subscribe to: the durable feed of job events, and broadcasts, which live in memory."""
