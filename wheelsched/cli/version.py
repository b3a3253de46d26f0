"""`wheelsched version`: print version information."""

from __future__ import annotations

import platform

import click

import wheelsched
from wheelsched._native import NATIVE
from wheelsched.cli.options import json_option
from wheelsched.cli.output import Output


@click.command()
@json_option
def version(output: Output) -> None:
    """Print the version, and whether the compiled modules are in use.

    \b
    Example:
      wheelsched version --json
    """
    output.result({"version": wheelsched.__version__, "python": platform.python_version(), "native": NATIVE})
    parts = "native wheel" if NATIVE else "pure Python wheel"
    output.say(f"wheelsched {wheelsched.__version__} (Python {platform.python_version()}, {parts})")
