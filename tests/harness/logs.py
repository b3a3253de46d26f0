"""Logging for tests and simulators."""

import logging

import structlog


def quiet_logs() -> None:
    """Log only errors, because a simulation starts and stops many nodes."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
