"""Commands and flags from the first release, kept so that scripts written against it still run. Help and completion do not list them."""

from __future__ import annotations

import copy
import functools
import os
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import click

import wheelsched
from wheelsched.cli.errors import OK, USAGE, CommandFailed
from wheelsched.cli.executable import require_python_package
from wheelsched.cli.options import json_option
from wheelsched.cli.output import Output
from wheelsched.core.urls import DEFAULT_URL, URL_VARIABLE

_RENAMED: Final = {("jobs", "update"): "set", ("schedules", "patch"): "set", ("schedules", "show"): "get"}


class GroupWithAliases(click.Group):
    """A group that also accepts the earlier names of its commands."""

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        return super().get_command(ctx, _RENAMED.get((self.name or "", cmd_name), cmd_name))


def top_level_command(root: click.Group, ctx: click.Context, name: str) -> click.Command | None:
    """Return the command for a top-level name from the first release (`dlq` or `bench`), or None for any other name."""
    if name == "dlq":
        dead_letters = root.get_command(ctx, "dead-letters")
        assert isinstance(dead_letters, click.Group)
        return _dlq(dead_letters.commands)
    return bench if name == "bench" else None


def _dlq(current: Mapping[str, click.Command]) -> click.Group:
    """Build `dlq`, the former name of `dead-letters`, from the `current` subcommands.

    It keeps its old behaviour: unknown job ids are not an error, and `discard --all --json` does not ask for confirmation.
    """

    def changing(command: click.Command) -> click.Command:
        def callback(**options: Any) -> int:
            assert command.callback is not None
            if "yes" in options:
                if options["everything"] and not (options["yes"] or options["as_json"]):
                    click.confirm(f"Permanently delete the dead letters of {options['queue']}?", abort=True)
                options["yes"] = True
            command.callback(**options)
            return OK

        alias = copy.copy(command)
        alias.callback = callback
        return alias

    commands = [current["list"], changing(current["redrive"]), changing(current["discard"])]
    return click.Group("dlq", commands, help="An earlier name for `wheelsched dead-letters`.", hidden=True)


def with_release_flag(restore: Callable[..., int]) -> Callable[..., int]:
    """Add the hidden `--release` flag to the `restore` command. It is the former way to run `cluster release`.

    PATH and `--config` are required only without that flag, so they are checked here instead of by Click.
    """

    @click.option("--release", is_flag=True, hidden=True, help="Run `wheelsched cluster release` instead.")
    @click.option("--url", envvar=URL_VARIABLE, default=DEFAULT_URL, hidden=True, help="With --release: the node's address.")
    @functools.wraps(restore)
    def wrapped(*, release: bool, url: str, as_json: bool, **options: Any) -> int:
        context = click.get_current_context()
        if release:
            from wheelsched.cli import cluster

            if any(options.values()):
                raise click.UsageError("--release takes no backup, only --url")
            code: int = context.invoke(cluster.release, url=url, as_json=as_json)
            return code
        for parameter in context.command.params:
            if parameter.name in ("path", "file") and options[parameter.name] is None:
                raise click.MissingParameter(ctx=context, param=parameter)
        return restore(as_json=as_json, **options)

    return wrapped


@click.command(hidden=True)
@click.option("--only", "names", multiple=True, metavar="NAME", help="Run only this benchmark. May be repeated.")
@click.option("--size", type=click.Choice(("small", "large", "scaling")), default="small", show_default=True, help="Size of the workload.")
@click.option("--list", "list_only", is_flag=True, help="List the benchmarks without running them.")
@json_option
def bench(output: Output, names: tuple[str, ...], size: str, list_only: bool) -> int:
    """Run the benchmarks of a source tree, like `python -m benchmarks.run`.

    Running them all takes several minutes. The results are written to benchmarks/results.json in that tree.
    """
    import subprocess

    require_python_package("bench")
    root = _source_tree()
    found = [path.stem for path in sorted(root.glob("benchmarks/micro/[a-z]*.py"))]
    if list_only:
        output.result({"benchmarks": found}, *found)
        return OK
    if unknown := [name for name in names if name not in found]:
        raise CommandFailed(f"no benchmark is called {', '.join(unknown)}; choose from {', '.join(found)}", exit_code=USAGE, code="usage")
    if not output.as_json:
        click.echo(
            f"running benchmarks, which may take several minutes, and writing {root / 'benchmarks/results.json'}; Ctrl-C stops", err=True
        )
    command = [sys.executable, "-m", "benchmarks.run", "--size", size, *(f"--only={name}" for name in names), *["--json"] * output.as_json]
    if subprocess.run(command, cwd=root, env={**os.environ, "PYTHONPATH": str(root)}, check=False).returncode:
        raise CommandFailed("a benchmark failed; see its output above")
    return OK


def _source_tree() -> Path:
    for root in (Path.cwd(), Path(wheelsched.__file__).resolve().parent.parent):
        if any(root.glob("benchmarks/micro/[a-z]*.py")):
            return root
    raise CommandFailed("there is no benchmarks/ directory here; run this command in a source tree of wheelsched")
