"""One attempt: the `Job` that a handler receives, its steps, hooks and log, and how it ends."""
