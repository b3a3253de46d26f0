"""`wheelsched version`: print version information."""

from __future__ import annotations

import platform

import click

import wheelsched
from wheelsched._native import MODULES, NATIVE, missing_modules
from wheelsched.cli.shared.options import json_option
from wheelsched.cli.shared.output import Output


@click.command()
@json_option
def version(output: Output) -> None:
    """Print the version, and name any compiled module that is missing.

    \b
    Example:
      wheelsched version --json
    """
    missing = missing_modules()
    output.result({"version": wheelsched.__version__, "python": platform.python_version(), "native": NATIVE, "missing_modules": missing})
    if not missing:
        parts = "native wheel"
    elif len(missing) == len(MODULES):
        parts = "pure Python wheel, no compiled modules in use"
    else:
        parts = f"compiled modules missing: {', '.join(missing)}"
    output.say(f"wheelsched {wheelsched.__version__} (Python {platform.python_version()}, {parts})")
