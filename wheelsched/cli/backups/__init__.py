"""`wheelsched backup`, `backups`, `verify` and `restore`."""
