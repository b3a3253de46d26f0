"""Keeps the import path of earlier releases working."""

from wheelsched.worker.tasks.function import Function

__all__ = ["Function"]
