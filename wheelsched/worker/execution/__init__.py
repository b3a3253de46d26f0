"""The places where a handler can run: the event loop, a thread, a pool process, or the caller in eager mode."""
