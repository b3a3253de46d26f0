"""What an app declares: tasks and functions, with their options, schedules and queue settings."""
