"""Keeps the import path of earlier releases working."""

from wheelsched.worker.attempt.job import Job, Signs

__all__ = ["Job", "Signs"]
