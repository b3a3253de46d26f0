"""Keeps the import path of earlier releases working."""

from wheelsched.worker.tasks.task import Kind, Task

__all__ = ["Kind", "Task"]
