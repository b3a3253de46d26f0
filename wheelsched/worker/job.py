"""Keeps the import path of earlier releases working."""

from wheelsched.worker.attempt.job import Job
from wheelsched.worker.attempt.state import Signs

__all__ = ["Job", "Signs"]
