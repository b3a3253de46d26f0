"""crontab(5): the user's format and the system's (`/etc/crontab`, `/etc/cron.d`), as Vixie cron and cronie read them.

What cron does is kept: a failed command is not repeated (`retry.max_attempts` 1), what was due while the machine was down is not
caught up (`missed_runs`, see `_MISSED_RUNS`), a command may run for long (`timeout_s` at its maximum) and beside itself (`overlap`
allow, our default). Cron's rule for the two day fields and its handling of clock changes are ours too.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from pathlib import PurePath
from typing import Any, Final

from wheelsched.core.limits import TIMEOUT_S_MAX
from wheelsched.imports.fields import FIELDS, REWRITE, WEEKDAY, FieldKind, Item, items_of, spread, written
from wheelsched.imports.plan import Collector, ImportSettings, Plan, PlannedSchedule, Rejected, name_with_digest

DEFAULT_QUEUE: Final = "cron"
_VARIABLE: Final = re.compile(r"""\s*(?:"([^"]*)"|'([^']*)'|([^\s=\d*@#-][^\s=]*))\s*=\s*(.*?)\s*""")
_ENTRY: Final = re.compile(r"(?P<time>@\S+|\S+(?:[ \t]+\S+){4})(?:[ \t]+(?P<rest>.*))?")
_USER: Final = re.compile(r"(?P<user>[A-Za-z_][A-Za-z0-9_.:/-]*\$?)(?:[ \t]+(?P<command>.*))?")
_ESCAPED: Final = re.compile(r"\\.", re.DOTALL)
_COMMAND: Final = re.compile(r"(?:[^%\\]|\\.|\\\Z)*", re.DOTALL)
_PERCENT: Final = re.compile(r"\\?%")
_FLAGS: Final = re.compile(r"(?:-[nqs]+[ \t]+)+(?=\S)")
_NAMED_DAY: Final = re.compile(r"[A-Za-z]{3}")
_MACROS: Final = {"@yearly", "@annually", "@monthly", "@weekly", "@daily", "@midnight", "@hourly"}
# Where cron sends what a command prints: no business of the command's.
_MAIL: Final = {"MAILTO", "MAILFROM", "CONTENT_TYPE", "CONTENT_TRANSFER_ENCODING"}
_USER_COLUMN: Final = re.compile(r"#.*\bdow\s+user(?:-name)?\s+command\b|#.*\buser-name\b")
_REDIRECTION: Final = re.compile(r"[0-9&]?[<>]{1,2}(?:&\S*|\s*\S+)")
# Accounts that own entries of the system's crontabs and are no commands, unlike `git`, `mail` or `backup`.
_ACCOUNTS: Final = {"root", "www-data", "nobody", "apache", "postgres"}
_ACCOUNT: Final = re.compile(r"[a-z_][a-z0-9_-]{0,31}\$?")
# Cron does not catch up an outage. But a restart or a change of leader in the very minute of a nightly backup is none, so what is less
# than a minute late runs: `skip` would leave it out.
_MISSED_RUNS: Final = {"policy": "run_latest", "starting_deadline_s": 60}
_NUMBERED: Final = re.compile(r"(?P<first>(?:.*-)?[0-9a-f]{8})-\d+")
_SLUG_WORDS_MAX: Final = 4
_SLUG_LENGTH_MAX: Final = 48
# What stands before the command proper in many a line: `cd /srv/shop && ./manage.py cleanup`.
_PREPARATIONS: Final = {"cd", "test", "[", "[[", "sleep", "export", "source", ".", "true", "umask", "set"}


@dataclass
class _Reading:
    """What the lines so far have set."""

    system: bool
    zone: str | None = None
    zone_is_tz: bool = False
    delay_s: int | None = None
    env: dict[str, str] = field(default_factory=dict)
    seen: dict[str, int] = field(default_factory=dict)


def read_crontab(text: str, settings: ImportSettings, *, system: bool | None = None, path: str | None = None) -> Plan:
    """The plan of a crontab. `system`: entries have a user column; None: judged from the absolute `path`, where there is one, and the
    text, with a note where it could be meant otherwise."""
    collector = Collector("crontab", settings)
    if system is None:
        system = _judge(collector, text, path)
    reading = _Reading(system)
    for number, line in enumerate(text.split("\n"), 1):
        place = f"line {number}"
        stripped = line.strip(" \t\r")
        if not stripped or stripped.startswith("#"):
            continue
        with collector.at(place):
            variable = _VARIABLE.fullmatch(line)
            if variable is not None:
                _set_variable(collector, reading, place, variable)
            else:
                _add_entry(collector, reading, place, stripped)
    return collector.plan()


def _judge(collector: Collector, text: str, path: str | None) -> bool:
    """Whether it is a system crontab: by its place, by a header that names the column, or by an account as the sixth word of an entry
    and what could be one in all of them."""
    users = _users(text)
    are_users, accounts = bool(users) and "" not in users, _ACCOUNTS.intersection(users)
    by_place = path is not None and (PurePath(path).parent.name == "cron.d" or PurePath(path).parts[-2:] == ("etc", "crontab"))
    if by_place or any(_USER_COLUMN.match(line) for line in text.split("\n")) or (are_users and accounts):
        collector.note("the file", "read as a system crontab, with a user before each command", "give --user-format if it has none")
        return True
    # `backup /usr/local/bin/dump` is a command with an argument, or a user with a command: only the reader can know.
    if accounts or (are_users and _PREPARATIONS.isdisjoint(users)):
        told = ", ".join(sorted(accounts or set(users)))
        collector.note("the file", f"read as a user's crontab: {told} would be commands", "give --system if they are users")
    return False


def _users(text: str) -> list[str]:
    """The first word of each command that has more, empty where it cannot be a user."""
    users = []
    for line in text.split("\n"):
        stripped = line.strip(" \t\r")
        if not stripped or stripped.startswith("#") or _VARIABLE.fullmatch(line):
            continue
        entry = _ENTRY.fullmatch(stripped)
        if entry is None:
            continue
        match = _USER.fullmatch(entry["rest"] or "")
        could_be = match is not None and match["command"] and _ACCOUNT.fullmatch(match["user"])
        users.append(match["user"] if match is not None and could_be else "")
    return users


def _set_variable(collector: Collector, reading: _Reading, place: str, match: re.Match[str]) -> None:
    name = match[1] or match[2] or match[3] or ""
    value = match[4]
    if len(value) >= 2 and value[0] == value[-1] and value[0] in "'\"":
        value = value[1:-1]
    if name == "CRON_TZ":
        reading.zone, reading.zone_is_tz = value.removeprefix(":") or None, False
        collector.note(place, f"CRON_TZ={value} is the time zone of the entries below it")
    elif name == "TZ":
        reading.env[name] = value
        if reading.zone is None or reading.zone_is_tz:
            reading.zone, reading.zone_is_tz = value.removeprefix(":") or None, True
        collector.note(place, f"TZ={value} is used as the time zone of the entries below it, and kept in payload.env")
    elif name == "RANDOM_DELAY":
        if not value.isdecimal():
            raise Rejected(f"RANDOM_DELAY={value} is not a number of minutes", "correct it; the entries below are imported without a delay")
        reading.delay_s = int(value) * 60 or None
        collector.note(place, f"RANDOM_DELAY={value} becomes jitter_s {int(value) * 60}: the same delay at every run of a schedule")
    elif name in _MAIL:
        collector.note(place, f"{name}={value} is ignored: no mail is sent", "a handler's result and error are kept with the job")
    else:
        reading.env[name] = value
        collector.note(place, f"{name}={value} is kept in payload.env of the entries below it")


def _add_entry(collector: Collector, reading: _Reading, place: str, line: str) -> None:
    warnings: list[str] = []
    if re.match(r"-[0-9*]", line):
        line = line[1:]  # cronie: run it without a line in syslog
        warnings.append("dropped the leading '-', which only kept the run out of syslog")
    entry = _ENTRY.fullmatch(line)
    if entry is None or (entry["time"].startswith("@") and entry["time"].lower() not in _MACROS):
        raise _unreadable(entry["time"] if entry is not None else line)
    user, command = _user_and_command(reading, entry["rest"] or "", line)
    flags = _FLAGS.match(command)
    if flags is not None:
        command = command[flags.end() :]
        warnings.append(f"dropped cron's flags {flags.group().strip()!r} before the command")
    command, stdin = split_percent(command)
    if not command:
        raise Rejected(f"{line!r} has no command before the first %", "write the command, or \\% for a percent sign")
    zone = collector.zone_or_default(reading.zone, "the file", "no time zone is set, so UTC is assumed, although cron uses the machine's")
    if reading.zone_is_tz:
        warnings.append(f"TZ={reading.zone} affects the schedule in some crons, and only the command in others; compare the runs")
    payload: dict[str, Any] = {"command": command}
    payload |= {name: value for name, value in (("stdin", stdin), ("user", user)) if value is not None}
    if reading.env:
        payload["env"] = dict(reading.env)
    name, seen = _name(collector, reading, user, command, stdin)
    if seen > 1:
        warnings.append(f"the same command appears {seen} times so far; the names are numbered in file order")
    cron, noted = translate(entry["time"])
    collector.add(
        PlannedSchedule(
            name=name,
            place=place,
            source=" ".join(entry["time"].split()),
            source_name=command,
            cron=cron,
            time_zone=zone,
            job_template={
                "queue": collector.queue_or(DEFAULT_QUEUE),
                "payload": payload,
                "retry": {"max_attempts": 1},
                "timeout_s": TIMEOUT_S_MAX,
            },
            missed_runs=dict(_MISSED_RUNS),
            jitter_s=reading.delay_s,
            warnings=(*warnings, *noted),
        )
    )


def _unreadable(time: str) -> Rejected:
    macro = time.split()[0] if time.split() else time
    if macro.lower() == "@reboot":
        return Rejected("@reboot is not a time and cannot be scheduled", "start the command from the machine's init system")
    if macro.lower() in ("@every_minute", "@every_second") or re.fullmatch(r"@\d+", macro):
        return Rejected(
            f"{macro} counts from the end of the last run, which is not supported", "create one with every_s and overlap forbid"
        )
    if macro.startswith("@"):
        return Rejected(f"{macro} is not a cron macro", f"use one of {', '.join(sorted(_MACROS))}, or every_s for an interval")
    return Rejected(
        f"{time!r} has {len(time.split())} of five time fields and no command", "an entry is: minute hour day month weekday command"
    )


def _user_and_command(reading: _Reading, rest: str, line: str) -> tuple[str | None, str]:
    if not reading.system:
        if not rest:
            raise Rejected(f"{line!r} has no command", "an entry is: minute hour day month weekday command")
        return None, rest
    match = _USER.fullmatch(rest)
    if match is None or not match["command"]:
        raise Rejected(
            f"{line!r} has no user and command", "a system entry is: minute hour day month weekday user command; or give --user-format"
        )
    return match["user"], match["command"]


def split_percent(text: str) -> tuple[str, str | None]:
    """(command, what it reads): the first bare `%` ends the command, further ones are ends of line; `\\%` is a percent sign.

    Of two backslashes before a `%`, the first escapes the second in the command, so it ends there (`do_command.c` of all crons); in
    what is read the second still escapes the `%`.
    """
    match = _COMMAND.match(text)
    assert match is not None
    command = _ESCAPED.sub(lambda found: "%" if found[0] == "\\%" else found[0], match[0]).rstrip(" \t")
    if match.end() == len(text):
        return command, None
    stdin = _PERCENT.sub(lambda found: "%" if found[0] == "\\%" else "\n", text[match.end() + 1 :])
    return command, stdin if not stdin or stdin.endswith("\n") else stdin + "\n"


def _name(collector: Collector, reading: _Reading, user: str | None, command: str, stdin: str | None) -> tuple[str, int]:
    """A name from the command, and the how-many-eth entry of that command this is. The time is no part of it: an entry whose time
    was changed keeps its name, and importing it again moves the schedule."""
    identity = "\0".join((user or "", command, stdin or ""))
    name = name_with_digest(command_slug(command), identity, prefix=collector.settings.prefix)
    seen = reading.seen[name] = reading.seen.get(name, 0) + 1
    return (name if seen == 1 else f"{name}-{seen}"), seen


def first_of(name: str) -> str | None:
    """The name of the first entry of a command, for that of a further one; None for any other name.

    Where a crontab loses one of several, those that are left have the lower numbers, and the schedule with the highest would run one of
    them a second time."""
    match = _NUMBERED.fullmatch(name)
    return None if match is None else match["first"]


def command_slug(command: str) -> str:
    """A few words by which a person knows the command: `/usr/bin/php /srv/shop/artisan schedule:run` is `php-artisan-schedule-run`."""
    for segment in re.split(r"&&|\|\||[;|(){}]", _REDIRECTION.sub(" ", command)):
        words = [word for word in segment.split() if not re.match(r"[A-Za-z_]\w*=|[-&]", word)]
        if words and words[0] not in _PREPARATIONS:
            named = [word.strip("'\"").rstrip("/").rpartition("/")[2] for word in words]
            slug = re.sub(r"[^A-Za-z0-9._]+", "-", "-".join(named[:_SLUG_WORDS_MAX]))
            return slug[:_SLUG_LENGTH_MAX].strip("-._")
    return ""


def translate(time: str) -> tuple[str, tuple[str, ...]]:
    """(our expression, warnings) of five fields or a macro, as Vixie cron reads them. Raises Refused for what cron has not."""
    if time.startswith("@"):
        return time.lower(), ()
    warnings: list[str] = []
    fields = []
    for kind, text in zip(FIELDS, time.split(), strict=True):
        items = items_of(kind, text, "cron")
        for item in items:
            check_plain(kind, item)
            if item.step is not None and item.last is None and item.first != "*":
                warnings.append(f"crons differ on {kind.name} {item.text}; here it runs from {item.first} to the end of the field")
        fields.append(_weekdays(items, text, warnings) if kind is WEEKDAY else text)
    return " ".join(fields), tuple(warnings)


def check_plain(kind: FieldKind, item: Item) -> None:
    """Refuse what our grammar has and plain cron has not (H, L, W, #), and what only other crons have."""
    values = [item.first] if item.last is None else [item.first, item.last]
    for value in values:
        if value.isdecimal() or (value == "*" and item.last is None):
            continue
        if "~" in item.text:
            low, _, high = item.text.partition("~")
            remedy = f"write H({low or kind.low}-{high or kind.high}) for a fixed, hashed time, and create the schedule manually"
            raise Rejected(f"{kind.name} {item.text!r} is a random time", remedy)
        if not _NAMED_DAY.fullmatch(value) or value.upper() not in kind.names:
            raise Rejected(f"{kind.name} {item.text!r} is not cron syntax: {value!r} is not a valid value", REWRITE)


def _weekdays(items: list[Item], text: str, warnings: list[str]) -> str:
    """The day of week; ranges that end at or pass Sunday, `SAT-SUN` or `FRI-MON`, as days."""
    if not any(item.last is not None and _weekday(item.first) > _weekday(item.last) for item in items):
        return text
    parts = []
    for item in items:
        if item.last is None or _weekday(item.first) <= _weekday(item.last):
            parts.append(item.text)
            continue
        step = int(item.step) if item.step is not None and item.step.isdecimal() and int(item.step) else 1
        parts.append(written(WEEKDAY, spread(WEEKDAY, _weekday(item.first) % 7, _weekday(item.last), step)))
        warnings.append(f"day of week {item.text} wraps around the end of the week, which many crons reject; it becomes {parts[-1]}")
    return ",".join(parts)


def _weekday(text: str) -> int:
    return int(text) if text.isdecimal() else WEEKDAY.names[text.upper()]
