"""`wheelsched config …`: check a configuration file, or list all settings."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import click
import msgspec

from wheelsched.cli.shared.options import json_option
from wheelsched.cli.shared.output import Output
from wheelsched.core.errors import InvalidSchedule
from wheelsched.core.settings import Settings
from wheelsched.runtime.config import KEYS, check_settings, data_dir, reference_yaml
from wheelsched.runtime.per_process_settings import process_settings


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
    settings = check_settings(file, more=_unusable_files)
    output.result(msgspec.to_builtins(settings))
    if nodes := settings.cluster.nodes:
        output.say(f"{file}: valid for " + ", ".join(f"{node.id} at {node.http}" for node in nodes))
    else:
        output.say(f"{file}: valid; node {settings.node.id} would listen on {settings.http.host}:{settings.http.port}")
    if settings.cluster.processes > 1:
        for process in process_settings(settings)[0].cluster.nodes:
            output.say(f"  process {process.id}: own HTTP port at {process.http}, peers at {process.peer}")


def _unusable_files(settings: Settings) -> Iterator[tuple[str, str]]:
    """Yield (setting name, message) for each configured file or directory that cannot be used, and so would stop the node at startup."""
    from wheelsched.cluster.transport.setup import read_secrets, read_tls  # slow to import
    from wheelsched.cron import ZoneData

    cluster = settings.cluster
    if cluster.nodes and cluster.secret_file:
        try:
            read_secrets(cluster)
        except ValueError as error:
            yield str(error).partition(" ")[0], str(error)
    if cluster.nodes and cluster.tls.cert_file and cluster.tls.key_file and cluster.tls.ca_file:
        try:
            read_tls(cluster.tls)
        except ValueError as error:
            yield str(error).partition(" ")[0], str(error)
    if folder := settings.scheduler.time_zone_dir:
        try:
            ZoneData.of_folder(Path(folder)).zone("UTC")
        except (OSError, ValueError, InvalidSchedule) as error:
            yield "scheduler.time_zone_dir", f"scheduler.time_zone_dir {folder} cannot be used: {error}"
    if settings.store.kind != "memory" and os.path.isfile(data_dir(settings)):  # Path.is_file may raise
        yield "node.data_dir", f"node.data_dir {data_dir(settings)} is a file, not a directory"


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
