"""The `wheelsched import` commands."""
