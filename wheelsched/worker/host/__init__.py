"""What the worker needs from the operating system and the interpreter."""
