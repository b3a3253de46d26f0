"""Logging for tests and simulators."""

import logging

import structlog


def quiet_logs(level: int = logging.ERROR) -> None:
    """Drop messages below `level`, because a simulation starts and stops many nodes."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(level))
