"""The `wheelsched demo` command."""
