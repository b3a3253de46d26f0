"""`wheelsched schedules`. Read `command.py` first."""
