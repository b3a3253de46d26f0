"""Tests of `wheelsched exec` and `wheelsched crontab`."""
