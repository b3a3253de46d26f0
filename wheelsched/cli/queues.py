"""`wheelsched queues …`: inspect, configure, pause, resume and delete queues."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from difflib import get_close_matches
from functools import partial
from typing import Any, Final

import click

from wheelsched.cli.retention_warning import confirm_retention
from wheelsched.cli.shared.batch_requests import each
from wheelsched.cli.shared.callback_options import parse_statuses
from wheelsched.cli.shared.errors import OK
from wheelsched.cli.shared.options import DURATION, CommandContext, JsonValue, ParamType, limit_option, remote_options, retry_curve_options
from wheelsched.cli.shared.output import print_notice
from wheelsched.cli.shared.setting_options import setting_options
from wheelsched.core.errors import WheelschedError
from wheelsched.core.instants import format_instant, parse_instant
from wheelsched.core.limits import PAGE_MAX, RETENTION_MS_DEFAULT
from wheelsched.core.retry_policies import CURVE_FIELDS
from wheelsched.core.schemas.declarations import DeclaredField
from wheelsched.core.schemas.queues import QueuePut

_SHOWN: Final = ("SCHEDULED", "QUEUED", "RUNNING", "RETRYING", "DEAD")


@click.group()
def queues() -> None:
    """Inspect, configure, pause, resume and delete queues.

    \b
    Example:
      wheelsched queues list
      wheelsched queues set mail --max-concurrency 20 --lease 30s
    """


@queues.command("list")
@click.option("--prefix", help="Only queues whose names start with this.")
@limit_option(1_000)
@remote_options
def list_(session: CommandContext, prefix: str | None, limit: int | None) -> None:
    """List queues with their depth and lateness.

    \b
    Example:
      wheelsched queues list
    """
    found = list(session.remote.listed(session.client.queues.list, key="queues", limit=limit, prefix=prefix))
    columns = ("QUEUE", *(f">{status}" for status in _SHOWN), ">OLDEST QUEUED", ">LATE P50", ">LATE P99", "PAUSED", "PROBLEMS")
    session.output.listing("queues", found, columns, map(_cells, found), limit=limit)


def _cells(queue: dict[str, Any]) -> tuple[object, ...]:
    lateness = queue.get("lateness") or {}
    return (
        queue["name"],
        *(depth_cell(queue, status) for status in _SHOWN),
        seconds(queue.get("oldest_ready_age_s")),
        seconds(lateness.get("p50_s")),
        seconds(lateness.get("p99_s")),
        "paused" if queue.get("paused") else None,
        ", ".join(queue.get("trouble", ())) or None,
    )


def depth_cell(queue: dict[str, Any], *statuses: str) -> int | str:
    """Return a queue's number of jobs with these statuses, marked as a bound while its backlog is being loaded."""
    count: int = sum(sum(queue["depth"].get(status, {}).values()) for status in statuses)
    if queue.get("is_loading") and statuses[0] in ("QUEUED", "SCHEDULED"):
        return f"at least {count:,}" if statuses[0] == "QUEUED" else f"at most {count:,}"
    return count


def seconds(value: float | None) -> str | None:
    """Format a duration for people, such as `3.2 ms`, `1.25 s` or `2 h 5 min`."""
    if value is None:
        return None
    if value < 1:
        return f"{value * 1_000:.1f} ms"
    if value < 120:
        return f"{value:.2f} s"
    minutes = round(value / 60)
    return f"{minutes} min" if minutes < 120 else f"{minutes // 60} h {minutes % 60} min"


@queues.command()
@click.argument("queue")
@remote_options
def get(session: CommandContext, queue: str) -> None:
    """Show a queue's details.

    \b
    Example:
      wheelsched queues get mail
    """
    session.output.document(session.remote.call_json(session.client.queues.get, queue))


@queues.command()
@click.argument("queue")
@remote_options
def history(session: CommandContext, queue: str) -> None:
    """Show a queue's last hour, minute by minute.

    QUEUED and RUNNING are each minute's peaks, and the other columns are its totals.

    \b
    Example:
      wheelsched queues history mail
    """
    found = session.remote.call_json(session.client.queues.history, queue)
    session.output.result(found)
    steps = list(zip(*(found[name] for name in ("ready", "running", "started", "failed", "dead")), strict=True))
    per_minute, rows = 60 // found["step_s"], []
    for first in range(0, len(steps), per_minute):
        if known := [step for step in steps[first : first + per_minute] if None not in step]:
            ready, running, *counts = zip(*known, strict=True)
            at = format_instant(parse_instant(found["from"]) + first * found["step_s"] * 1_000)
            rows.append((at, max(ready), max(running), *map(sum, counts)))
    session.output.table(("FROM", ">QUEUED", ">RUNNING", ">STARTED", ">FAILED", ">DIED"), rows)


_SECONDS_BY_UNIT: Final = {"s": 1, "m": 60, "h": 3_600, "d": 86_400}


class _Cap(ParamType[Any]):
    """A parameter for a limit: a number, or `none` to remove the limit."""

    name = "number|none"

    def __init__(self, kind: type[int] | type[float]) -> None:
        self._kind = kind

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value == "none" or not isinstance(value, str):
            return value
        try:
            number = self._kind(value)
        except ValueError:
            self.fail(f"{value!r} is neither a number nor `none`", param, ctx)
        return number


class _Rate(_Cap):
    """A parameter for a rate limit, which may have a unit, as in `30/m`."""

    name = "rate|none"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        count, _, unit = str(value).partition("/")
        if unit not in _SECONDS_BY_UNIT or count == "none":
            return super().convert(value, param, ctx)
        return super().convert(count, param, ctx) / _SECONDS_BY_UNIT[unit]


class _DurationOrNone(ParamType[Any]):
    """A parameter for a duration, or `none` to remove it."""

    name = "duration|none"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return value if value == "none" else DURATION.convert(value, param, ctx)


def _weights(_ctx: click.Context, _param: click.Parameter, value: str | None) -> dict[str, int] | None:
    if value is None:
        return None
    parts = value.split(",")
    if len(parts) != 3 or not all(part.strip().isdigit() for part in parts):
        raise click.BadParameter(f"{value!r} is not three integers for critical,default,bulk, such as 70,25,5")
    return dict(zip(("critical", "default", "bulk"), map(int, parts), strict=True))


def _retry(ctx: click.Context, param: click.Parameter, value: str | None) -> dict[str, float] | str | None:
    if value is None or value == "none":
        return value
    attempts, *backoffs = value.split(",")
    if len(backoffs) > 2:
        raise click.BadParameter(f"{value!r} has more than three parts; write attempts, first backoff and longest backoff, as in 10,1s,5m")
    durations = [DURATION.convert(text, param, ctx) for text in backoffs]
    is_period = attempts.strip()[-1:].isalpha() and attempts.strip()[:1].isdigit()
    limit = {"for_s": DURATION.convert(attempts, param, ctx)} if is_period else {"max_attempts": _Cap(int).convert(attempts, param, ctx)}
    return {**limit, **dict(zip(("initial_backoff_s", "max_backoff_s"), durations, strict=False))}


def _rewrites(ctx: click.Context, param: click.Parameter, value: str | None) -> Any:
    if value is None or value == "none":
        return value
    if not isinstance(rules := json.loads(JsonValue().convert(value, param, ctx)), list):
        raise click.BadParameter('give a list of rules, such as [{"from": "https://old.example.com", "to": "https://new.example.com"}]')
    return rules


_OWN_SYNTAX: Final[dict[str, dict[str, Any]]] = {
    "weights": {"callback": _weights, "metavar": "C,D,B"},
    "retry": {"callback": _retry, "metavar": "N[,FIRST[,MAX]]|none", "help": "Give attempts or a period, then backoffs: 10,1s,5m or 24h."},
    "retry_on": {"callback": parse_statuses, "multiple": True, "metavar": "STATUS,...|none"},
    "callback_rewrites": {"callback": _rewrites, "metavar": "JSON|@FILE|none"},
}


def change_parsing(setting: DeclaredField) -> dict[str, Any]:
    """Return how the option of a `set` command is parsed. An omitted option is None, which leaves the setting unchanged."""
    if setting.is_struct:
        return dict(_OWN_SYNTAX[setting.name])
    if setting.kind is bool:
        return {"negatable": True, "default": None}
    if not setting.is_nullable:
        return {"type": DURATION if setting.is_duration else setting.kind}
    none = f"`none` means {setting.default_text or 'no limit'}."
    if setting.name.endswith("_per_s") and setting.kind is float:
        return {"type": _Rate(float), "help": f"A rate may have a unit, as in 5/m, 2/h or 1/d, and {none}"}
    return {"type": _DurationOrNone() if setting.is_duration else _Cap(int if setting.kind is int else float), "help": none}


@queues.command("set")
@click.argument("queue")
@setting_options(QueuePut, change_parsing)
@retry_curve_options
@click.option("--reset", is_flag=True, help="Reset all other settings to their defaults.")
@click.option("--yes", is_flag=True, help="Do not ask before shortening the retention of existing jobs.")
@remote_options
def set_(session: CommandContext, queue: str, reset: bool, yes: bool, **given: Any) -> int:
    """Change the given settings of a queue.

    \b
    Example:
      wheelsched queues set mail --max-concurrency 20 --lease 30s
      wheelsched queues set mail --rate 30/m --burst 1
      wheelsched queues set mail --rate none
      wheelsched queues set mail --retry-delays 5s,1m,15m
      wheelsched queues set mail --reset
    """
    changes: dict[str, Any] = {name: None if value == "none" else value for name, value in given.items() if value is not None}
    if curve := {name: changes.pop(name) for name in CURVE_FIELDS if name in changes}:
        if given["retry"] == "none":
            raise click.UsageError("--retry none removes the policy, so it cannot be combined with options for its delays")
        changes["retry"] = changes.get("retry", {}) | curve
    if not changes and not reset:
        raise click.UsageError("nothing to change; give at least one option, or --reset for the defaults")
    if reset or "retention_s" in changes:
        confirm_retention(session.remote, queue, changes.get("retention_s", RETENTION_MS_DEFAULT / 1_000), yes=yes)
    answer = session.remote.call_json(session.client.queues.put if reset else session.client.queues.set, queue, **changes)
    session.output.result(answer, f"{queue}: " + ", ".join(f"{name} {_told(value)}" for name, value in answer.get("settings", {}).items()))
    for warning in answer.get("warnings", ()):
        session.output.say(f"warning: {warning}")
    _warn_if_unused(session, answer)
    return OK


def _told(value: Any) -> str:
    if isinstance(value, dict) and not value.keys().isdisjoint(CURVE_FIELDS):
        return json.dumps(value)
    if isinstance(value, dict):
        return "/".join(map(str, value.values()))
    if isinstance(value, list):
        return "/".join(map(json.dumps, value))
    return "none" if value is None else str(value)


@queues.command()
@click.argument("queue", required=False)
@click.option("--all", "everything", is_flag=True, help="Pause every queue that is not paused yet. Needs --note.")
@click.option("--note", help="The reason for the pause, shown with the queue.")
@click.option("--for", "for_s", type=DURATION, help="Resume the queue after this long, such as 90 or 10m.")
@remote_options
def pause(session: CommandContext, queue: str | None, everything: bool, note: str | None, for_s: float | None) -> int:
    """Pause a queue, so that workers get none of its jobs.

    \b
    Example:
      wheelsched queues pause mail --note "the relay is moving"
      wheelsched queues pause mail --for 10m
      wheelsched queues pause --all --note "database upgrade"
    """
    _check_choice(queue, everything, note)
    call = partial(session.client.queues.pause, note=note, for_s=for_s)
    if queue is not None:
        return _switch(session, queue, call, "paused")
    code = _switch_all(session, lambda found: not found["paused"], call, "paused")
    print_notice("A queue that is created later is not paused.")
    return code


@queues.command()
@click.argument("queue", required=False)
@click.option("--all", "everything", is_flag=True, help="Resume every queue that was paused with --note.")
@click.option("--note", help="With --all, the note that the queues were paused with.")
@remote_options
def resume(session: CommandContext, queue: str | None, everything: bool, note: str | None) -> int:
    """Resume a paused queue.

    \b
    Example:
      wheelsched queues resume mail
      wheelsched queues resume --all --note "database upgrade"
    """
    _check_choice(queue, everything, note)
    if queue is None:
        return _switch_all(session, lambda found: (found.get("pause") or {}).get("note") == note, session.client.queues.resume, "resumed")
    if note is not None:
        raise click.UsageError("--note applies only with --all")
    return _switch(session, queue, session.client.queues.resume, "resumed")


@queues.command()
@click.argument("queue")
@remote_options
def delete(session: CommandContext, queue: str) -> None:
    """Delete an empty queue and its settings.

    \b
    Example:
      wheelsched queues delete old-reports
    """
    session.remote.call_sdk(session.client.queues.delete, queue)
    session.output.result({"deleted": queue}, f"deleted queue {queue}")


def _switch(session: CommandContext, queue: str, call: Callable[[str], object], message: str) -> int:
    answer = session.remote.call_json(call, queue)
    until = (answer.get("pause") or {}).get("until")
    session.output.result(answer, f"{queue}: {message}" + (f" until {until}" if until else ""))
    _warn_if_unused(session, answer)
    return OK


def _check_choice(queue: str | None, everything: bool, note: str | None) -> None:
    if everything == (queue is not None):
        raise click.UsageError("give either QUEUE or --all")
    if everything and not note:
        raise click.UsageError("--all needs --note, which tells these queues from those that are paused for another reason")


def _switch_all(session: CommandContext, is_chosen: Callable[[dict[str, Any]], bool], call: Callable[[str], object], done: str) -> int:
    """Pause or resume the chosen queues, and name the others that are paused."""
    found = list(session.remote.listed(session.client.queues.list, key="queues", limit=None))
    names = [queue["name"] for queue in found if is_chosen(queue)]
    code = each(session, names, call, describe=lambda _: done, key="queues", member="name")
    for queue in found:
        if queue["paused"] and not is_chosen(queue):
            pause = queue.get("pause") or {}
            until = f" until {pause['until']}" if pause.get("until") else ""
            print_notice(f"{queue['name']} stays paused{until}: {pause.get('note') or 'no note'}")
    if not names:
        print_notice(f"warning: no queue was {done}")
    return code


def _is_used(queue: dict[str, Any]) -> bool:
    has_jobs = any(any(by_priority.values()) for by_priority in queue["depth"].values())
    return bool(has_jobs or queue.get("waiting_workers") or queue.get("last_claim_at"))


def _warn_if_unused(session: CommandContext, queue: dict[str, Any]) -> None:
    """Warn of a name that may be misspelt. It is no error, because a script may set up a queue before its first job."""
    if "depth" not in queue or _is_used(queue):
        return
    advice = "check its name and the tenant"
    with suppress(WheelschedError):  # the change has been made, and the token may not list queues
        others = session.remote.listed(session.client.queues.list, key="queues", limit=PAGE_MAX)
        for name in get_close_matches(queue["name"], [other["name"] for other in others if _is_used(other)], n=1):
            advice = f"did you mean {name}?"
    print_notice(f"warning: {queue['name']} has no jobs and no workers; {advice}")
