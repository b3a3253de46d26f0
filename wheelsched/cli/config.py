"""`wheelsched config …`."""

from __future__ import annotations

from pathlib import Path

import click
import msgspec

from wheelsched.cli.options import json_option
from wheelsched.cli.output import Output
from wheelsched.runtime.config import KEYS, check_settings, reference_yaml


@click.group()
def config() -> None:
    """Check a configuration file, or list all settings.

    \b
    Example:
      wheelsched config check conf/production.yaml
    """


@config.command()
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@json_option
def check(output: Output, file: Path) -> None:
    """Check a configuration file for errors.

    Checks the file and the environment for each node in it, and reports every error with its line number.

    \b
    Example:
      wheelsched config check conf/production.yaml
    """
    settings = check_settings(file)
    if output.as_json:
        output.document(msgspec.to_builtins(settings))
    if nodes := settings.cluster.nodes:
        output.say(f"{file}: valid for " + ", ".join(f"{node.id} at {node.http}" for node in nodes))
    else:
        output.say(f"{file}: valid; node {settings.node.id} would listen on {settings.http.host}:{settings.http.port}")


@config.command()
@json_option
def reference(output: Output) -> None:
    """Print every setting with its default and description.

    \b
    Example:
      wheelsched config reference > conf/reference.yaml
    """
    if output.as_json:
        output.document({key.name: {"default": key.default, "description": key.description, "bounds": key.bounds} for key in KEYS.values()})
    else:
        click.echo(reference_yaml(), nl=False)
