"""Rejects the commands that the single executable cannot run, because it cannot import the user's packages."""

import sys

from wheelsched.cli.shared.errors import USAGE, CommandFailed


def require_python_package(command: str) -> None:
    """Raise `CommandFailed` if this process is the single executable."""
    if getattr(sys, "frozen", False):
        raise CommandFailed(
            f"`wheelsched {command}` needs the Python package, because this executable cannot import other code; "
            "install wheelsched in your application's Python environment, and run the command there",
            exit_code=USAGE,
            code="usage",
        )
