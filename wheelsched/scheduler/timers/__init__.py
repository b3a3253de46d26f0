"""The timers of the jobs that will fall due within the horizon."""
