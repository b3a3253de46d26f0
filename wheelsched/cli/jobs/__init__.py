"""`wheelsched jobs` and `wheelsched dead-letters`. Read `command.py` first."""
