"""Gives each attempt its own Flask application context. Jobs would otherwise share the one pushed at import, and its database session."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import replace

from wheelsched.worker.attempt.hooks import Hooks
from wheelsched.worker.attempt.job import Job


def with_flask_context(hooks: Hooks) -> Hooks:
    """Return `hooks`, inside one that pushes a new application context if the caller has an active one."""
    flask = sys.modules.get("flask")
    if flask is None or not flask.has_app_context():
        return hooks
    flask_app = flask.current_app._get_current_object()

    def flask_context(_job: Job) -> Iterator[None]:
        with flask_app.app_context():
            yield

    return replace(hooks, around=[flask_context, *hooks.around])
