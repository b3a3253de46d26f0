"""`wheelsched cluster`. Read `command.py` first."""
