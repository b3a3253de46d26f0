"""Flow support for the CLI: the `--tasks` option, the task tree, and `wheelsched jobs clear`."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from graphlib import TopologicalSorter
from typing import Any, Final

import click

from wheelsched.cli.shared.options import CommandContext, JsonValue, remote_options, require_confirmation
from wheelsched.core import exact_json
from wheelsched.core.json_documents import load_one_json, reject_repeated_keys
from wheelsched.core.schemas.enums import FINAL
from wheelsched.core.text_files import TextFileReadError

Tasks = Mapping[str, Mapping[str, Any]]  # the `tasks` field of a flow's response

COLUMNS: Final = ("TASK", "STATUS", "QUEUE", "JOB", "~AFTER")
_INDENT_MAX: Final = 36  # a chain may have 200 tasks
_YAML_NUMBER: Final = re.compile(r"\+?(?:[1-9][0-9_]{0,20}(?:\.[0-9]*)?|0?\.[0-9]+)")


class _YamlValue(JsonValue):
    """A parameter like `JsonValue` that also accepts YAML."""

    def read(self, text: str) -> Any:
        from wheelsched.core.yaml_documents import load_yaml

        try:
            value = load_one_json(text, allow_repeats=True)
        except TextFileReadError:
            documents = [document for document in load_yaml(text) if document[1] is not None]
            if len(documents) > 1:
                raise TextFileReadError("a second YAML document starts here", "remove the --- before it", line=documents[1][0]) from None
            return documents[0][1] if documents else None
        reject_repeated_keys(value, None)
        return value


def _with_numbers(options: dict[str, Any]) -> dict[str, Any]:
    """Return `options` with strings such as `1_800`, `.5` and `+3` converted to numbers, in the options that must be numeric.

    YAML allows these spellings of numbers, and JSON does not.
    """
    found = dict(options)
    for name, value in options.items():
        if name in ("retry", "timing") and isinstance(value, dict):
            found[name] = _with_numbers(value)
        elif name == "delays_s" and isinstance(value, list):
            found[name] = [_as_number(delay) for delay in value]
        elif name.endswith(("_s", "_attempts")) or name == "factor":
            found[name] = _as_number(value)
    return found


def _as_number(value: Any) -> Any:
    if isinstance(value, str) and _YAML_NUMBER.fullmatch(value):
        return (float if "." in value else int)(value.replace("_", ""))
    return value


def _tasks_of(_ctx: click.Context, _param: click.Parameter, text: bytes | None) -> Tasks | None:
    if text is None:
        return None
    tasks = exact_json.read(text)
    if not tasks or not isinstance(tasks, dict) or not all(isinstance(task, dict | None) for task in tasks.values()):
        raise click.BadParameter("expected tasks by name, such as '{charge: {}, ship: {after: [charge]}}', or @FILE")
    # In YAML, a task without options is null. Payloads keep their exact digits, but other fields, such as durations, become plain numbers.
    plain = json.loads(text, parse_int=exact_json.HOOKS["parse_int"])
    return {
        name: _with_numbers(plain[name] or {}) | ({"payload": exact_json.encode(task["payload"])} if "payload" in (task or ()) else {})
        for name, task in tasks.items()
    }


tasks_option: Final = click.option(
    "--tasks", type=_YamlValue(), metavar="YAML", callback=_tasks_of, help="Create a flow of these tasks (YAML, JSON or @FILE)."
)


def task_rows(tasks: Tasks) -> Iterator[tuple[object, ...]]:
    """Yield the tasks as indented rows for a table of `COLUMNS`, each below the last task that it depends on."""
    below: dict[str, list[str]] = {}
    for name, task in tasks.items():
        below.setdefault(task["after"][-1] if task["after"] else "", []).append(name)

    def rows(parent: str, indent: str) -> Iterator[tuple[object, ...]]:
        for name in below.get(parent, ()):
            task, is_last = tasks[name], name == below[parent][-1]
            after = ", ".join(task["after"]) + ("" if task["when"] == "succeeded" else f" ({task['when']})")
            yield f"{indent}{'└─' if is_last else '├─'} {name}", task["status"], task["queue"], task["job_id"], after or None
            yield from rows(name, (indent + ("   " if is_last else "│  "))[:_INDENT_MAX])

    return rows("", "")


@click.command()
@click.argument("job_id")
@click.argument("names", nargs=-1, metavar="[TASK]...")
@click.option("--only", is_flag=True, help="Rerun only the given tasks, not their dependents.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@remote_options
def clear(session: CommandContext, job_id: str, names: tuple[str, ...], only: bool, yes: bool) -> None:
    """Rerun tasks of a flow.

    Reruns the given tasks and their dependents, or by default all tasks that did not succeed.

    \b
    Example:
      wheelsched jobs clear job_01j9x2m4r8t6v0c3e5g7k9n1p4
      wheelsched jobs clear job_01j9x2m4r8t6v0c3e5g7k9n1p4 invoices --only --yes
    """
    if only and not names:
        raise click.UsageError("--only needs a task name: wheelsched jobs clear JOB_ID TASK --only")
    output = session.output
    flow = session.remote.call_json(session.client.jobs.get, job_id, fetch_blob=False)
    tasks = flow.get("tasks", {})
    if again := _again(tasks, names, following=not only):
        notes = {"SUCCEEDED": "already succeeded; will repeat its work with a new idempotency key"}
        rows = ((name, tasks[name]["status"], notes.get(tasks[name]["status"])) for name in again)
        output.table(("TASK", "STATUS", "NOTE"), rows, title="will run again")
        require_confirmation(yes, f"run {len(again)} of {len(tasks)} tasks again")
    # Send the request even if nothing would run, because the node gives the best error message.
    after = session.remote.call_json(session.client.jobs.clear, job_id, names or None, following=not only)
    output.result(after, f"{job_id} {after['status']}{', nothing to clear' if after['version'] == flow['version'] else ''}")


def _was_not_needed(task: Mapping[str, Any]) -> bool:
    """Return whether a task that runs only after a failure was skipped because nothing failed.

    A task can also be SKIPPED because its job missed a deadline; that does not count.
    """
    return task["status"] == "SKIPPED" and "finished_at" not in task


def _again(tasks: Tasks, names: Sequence[str], *, following: bool) -> list[str]:
    """Return the names of the finished tasks that `jobs clear` would run again.

    `names` are the tasks that the user chose; if empty, those that did not succeed. `following` adds the tasks that depend on `names`.
    """
    if not tasks.keys() >= set(names):
        return []
    ended = [name for name, task in tasks.items() if task["status"] in (*FINAL, "UPSTREAM_FAILED") and not _was_not_needed(task)]
    chosen = set(names) or {name for name in ended if tasks[name]["status"] != "SUCCEEDED"}
    for name in TopologicalSorter({name: task["after"] for name, task in tasks.items()}).static_order():
        if ((names and following) or tasks[name]["status"] == "UPSTREAM_FAILED") and chosen.intersection(tasks[name]["after"]):
            chosen.add(name)
    return [name for name in ended if name in chosen]
