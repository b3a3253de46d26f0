"""Import crontab(5) files in the user format or the system format (`/etc/crontab`, `/etc/cron.d`), as Vixie cron and cronie read them.

Cron's behaviour is preserved. A failed command is not retried (`retry.max_attempts` is 1), and runs missed during an outage are not caught
up (see `_MISSED_RUNS`). A command has no time limit, and may overlap itself (our default). Our rules for the two day fields and for DST
are already the same as cron's. Variables may be secrets, so only their names enter the plan.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from itertools import takewhile
from pathlib import PurePath
from typing import Any, Final

from wheelsched import cron
from wheelsched.core.limits import TIMEOUT_S_LONG
from wheelsched.core.names import name_with_digest
from wheelsched.core.text_files import check_encoding, normalise
from wheelsched.cron.dialect_translation import extended_readings, looks_like_field, split_zone
from wheelsched.cron.expression import MACROS
from wheelsched.cron.importers.cron_fields import FIELDS, REWRITE, check_plain, items_of, translated
from wheelsched.cron.importers.fields.crontab import VARIABLES
from wheelsched.cron.importers.plan import ImportEntryRejected, ImportPlan, ImportPlanBuilder, ImportSettings, ScheduleToImport

DEFAULT_QUEUE: Final = "cron"
_VARIABLE: Final = re.compile(r"""(?:"([^"]*)"|'([^']*)'|([^\s=\d*@#-][^\s=]*))\s*=\s*(.*)""")
_BLANKS: Final = re.compile(r"[ \t]+")
_FORMAT: Final = "an entry is: minute hour day month weekday command"
_QUOTE_REMEDY: Final = "end the line with the closing quote, and put a comment on a line of its own"
SET_ON_WORKER: Final = "set it in the worker's environment"
EVERY_FROM_IMPORT: Final = "@every counts from the start of the old scheduler, but every_s counts from the import"
_USER: Final = re.compile(r"(?P<user>[A-Za-z_][A-Za-z0-9_.:/-]*\$?)(?:[ \t]+(?P<command>.*))?")
_ESCAPED: Final = re.compile(r"\\.", re.DOTALL)
_COMMAND: Final = re.compile(r"(?:[^%\\]|\\.|\\\Z)*", re.DOTALL)
_PERCENT: Final = re.compile(r"\\?%")
_FLAGS: Final = re.compile(r"(?:-[nqs]+[ \t]+)+(?=\S)")
_EXPORT: Final = re.compile(r"export\s+(\w+)=")
_PLACEHOLDER: Final = re.compile(r"\$\{?\w+\}?|\{\{|\{%|<%")
_SHELL_VARIABLE: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
# Cron gives every command these, whether or not the file sets them.
_STANDARD_VARIABLES: Final = {"SHELL", "PATH", "HOME", "LOGNAME"}
_POSIX_SHELLS: Final = {"sh", "ash", "bash", "dash", "ksh", "zsh"}
# People disable a line by giving it a day that no year has.
_NO_SUCH_DAY: Final = re.compile(r"\S+ \S+ (?:3[01] (?:0?2|feb)|31 (?:0?[469]|11|apr|jun|sep|nov)) \*", re.IGNORECASE)
_USER_COLUMN: Final = re.compile(r"#.*\bdow\s+user(?:-name)?\s+command\b|#.*\buser-name\b")
_REDIRECTION: Final = re.compile(r"[0-9&]?[<>]{1,2}(?:&\S*|\s*\S+)")
# Common owners of system crontab entries that, unlike `git`, `mail` or `backup`, are not also commands.
_ACCOUNTS: Final = {"root", "www-data", "nobody", "apache", "postgres", "ubuntu", "ec2-user"}
_ACCOUNT: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_-]{0,31}\$?")
# Cron does not catch up after an outage. But a restart or election at the minute of a nightly backup should not drop it, as `skip` would,
# so a run that is less than a minute late still starts.
_MISSED_RUNS: Final = {"policy": "run_latest", "starting_deadline_s": 60}
_NUMBERED: Final = re.compile(r"(?P<first>(?:.*-)?[0-9a-f]{8})-\d+")
# Every entry lists all the variables above it.
VARIABLES_MAX: Final = 200
_SLUG_WORDS_MAX: Final = 4
_SLUG_LENGTH_MAX: Final = 48
# Commands that often come before the main one, as in `cd /srv/shop && ./manage.py cleanup`.
_PREPARATIONS: Final = {"cd", "test", "[", "[[", "sleep", "export", "source", ".", "true", "umask", "set"}
# Commands that are not the names of accounts.
_COMMANDS: Final = _PREPARATIONS.union(
    ("bash", "sh", "zsh", "env", "nice", "ionice", "nohup", "flock", "timeout", "chronic", "sudo", "su", "exec", "run-parts"),
    ("echo", "date", "find", "rm", "cp", "mv", "tar", "cat", "touch", "mkdir", "curl", "wget", "rsync", "make", "docker"),
    ("python", "python2", "python3", "php", "perl", "ruby", "Rscript", "java", "npm", "npx", "yarn", "bundle", "rake", "poetry", "uv"),
)


@dataclass
class _ParserState:
    """The parser's state: the crontab's format, and what earlier lines have set."""

    system: bool
    zone: str | None = None
    delay_s: int | None = None
    has_posix_shell: bool = True
    variables: dict[str, None] = field(default_factory=dict)  # their names, in order
    seen: dict[str, int] = field(default_factory=dict)


def read_crontab(text: str, settings: ImportSettings, *, system: bool | None = None, path: str | None = None) -> ImportPlan:
    """Convert the entries of a crontab into a plan of schedules to import.

    `system` says whether the entries have a user column, as in `/etc/crontab`. If it is None, this is guessed from the text and from the
    file's absolute `path`. The plan gets a note if the guess is uncertain.
    """
    collector = ImportPlanBuilder("crontab", settings)
    lines = [line.strip() for line in normalise(text).split("\n")]
    reading = _ParserState(_judge(collector, lines, path) if system is None else system)
    for number, line in enumerate(lines, 1):
        place = f"line {number}"
        if "\r" in line and (line.startswith("#") or any(_is_entry(part) for part in line.split("\r")[1:])):
            what = "it contains a carriage return, which an editor shows as a line end and cron does not"
            collector.problem(place, what, "save the file with one kind of line end")
        elif not line or line.startswith("#"):
            continue
        elif variable := _variable(line):
            with collector.at(place):
                _set_variable(collector, reading, place, variable)
        else:
            with collector.entry(place):
                _add_entry(collector, reading, place, line)
    plan = collector.plan()
    # `@reboot` is no mistake, and the other lines do not depend on it.
    reboots = {f"line {number}" for number, line in enumerate(lines, 1) if line.startswith("@reboot")}
    return replace(plan, has_bad_lines=any(problem.place not in reboots for problem in plan.problems))


def _is_entry(line: str) -> bool:
    words = line.split()
    return bool(words) and (words[0].startswith("@") or (len(words) > 5 and looks_like_field(words[0])))


def _variable(line: str) -> re.Match[str] | None:
    """Return the match if the line assigns a variable, or None.

    A line such as `CRON_TZ=Asia/Tokyo 0 9 * * * command` is an entry with a time zone prefix, so it does not match.
    """
    zone, rest = split_zone(line)
    return None if zone is not None and _is_entry(rest) else _VARIABLE.fullmatch(line)


def _judge(collector: ImportPlanBuilder, lines: list[str], path: str | None) -> bool:
    """Guess whether `lines` are a system crontab, which has a user name before each command. Add a note unless it is clearly not one.

    The result is True in any of these cases:

    - `path` is `/etc/crontab` or is in `/etc/cron.d`.
    - A similar path or a header comment hints at a user column, and the commands seem to start with user names.
    - All commands seem to start with user names, and one of those is a common account such as `root`.
    """
    users = _users(lines)
    are_users, accounts = bool(users) and "" not in users, _ACCOUNTS.intersection(users)
    could_be_users = are_users and _COMMANDS.isdisjoint(users)
    file = PurePath(path or "")
    is_system = file == PurePath("/etc/crontab") or file.parent == PurePath("/etc/cron.d")
    is_hinted = file.parent.name == "cron.d" or file.parts[-2:] == ("etc", "crontab") or any(map(_USER_COLUMN.match, lines))
    if is_system or (is_hinted and (accounts or could_be_users)) or (are_users and accounts):
        collector.note("the file", "read as a system crontab, with a user before each command", "give --user-format if it has none")
        return True
    # `backup /usr/local/bin/dump` may be a command with an argument or a user with a command. Only the file's owner knows.
    doubtful = accounts or (set(users) - _COMMANDS - {""} if could_be_users or is_hinted else set())
    if doubtful:
        description = ", ".join(sorted(doubtful))
        collector.note("the file", f"read as a user's crontab: {description} would be commands", "give --system if they are users")
    return False


def _users(lines: list[str]) -> list[str]:
    """Return the possible user name of each crontab entry: the first word after its time, or "" if that word cannot be a user."""
    users = []
    for line in lines:
        if not line or line.startswith("#") or _variable(line):
            continue
        time, rest = _split(split_zone(line)[1].removeprefix("-"), system=True)
        if len(time) >= 5 or (time and time[0].startswith("@")):
            match = _USER.fullmatch(rest)
            users.append(match["user"] if match is not None and match["command"] and _ACCOUNT.fullmatch(match["user"]) else "")
    return users


def _split(line: str, *, system: bool) -> tuple[list[str], str]:
    """Split a crontab entry into its time fields and the rest of the line.

    The fields are not validated: there may be fewer than five, or extra ones for seconds and years.
    """
    words = _BLANKS.split(line)
    if line.startswith("@"):
        count = 2 if words[0].lower() == "@every" else 1
    else:
        # A mistyped field is still a field, but a path is the command.
        count = len(list(takewhile(lambda word: not re.match(r"[/.$]|~/", word), words[:5])))
        if count == 5:
            is_user = system and len(words) > 6 and words[5].isalpha() and words[5].islower() and words[6] not in _ACCOUNTS
            count += 0 if is_user else len(list(takewhile(looks_like_field, words[5:7])))
    parts = _BLANKS.split(line, maxsplit=count) if count else [line]
    return words[:count], parts[count] if len(parts) > count else ""


def read_variable(line: str) -> tuple[str, str] | None:
    """Return the name and value that a stripped line assigns, or None if it is no assignment."""
    match = _variable(line)
    return None if match is None else _name_and_value(match)


def _name_and_value(match: re.Match[str]) -> tuple[str, str]:
    name = match[1] or match[2] or match[3] or ""
    value = match[4]
    if len(value) >= 2 and value[0] == value[-1] and value[0] in "'\"":
        value = value[1:-1]
    return name, value


def _set_variable(collector: ImportPlanBuilder, reading: _ParserState, place: str, match: re.Match[str]) -> None:
    name, value = _name_and_value(match)
    row = VARIABLES.by_name.get(name)
    if row is None or name == "TZ":
        reading.variables[name] = None
    check_encoding(match[0])
    if (quote := match[4][:1]) in ("'", '"') and match[4].find(quote, 1) != len(match[4]) - 1:
        raise ImportEntryRejected(f"the value of {name} starts with a quote, but does not end at the next one", _QUOTE_REMEDY)
    if _is_entry(value.partition(" ")[2]):
        raise ImportEntryRejected(f"cron reads this whole line as the value of {name}", "move the entry to a line of its own")
    if name == "CRON_TZ":
        if _BLANKS.search(value):
            raise ImportEntryRejected("the value of CRON_TZ has several words", "write only the zone's name, such as Europe/Berlin")
        reading.zone = value.removeprefix(":") or None
        collector.note(place, f"CRON_TZ={value} is the time zone of the entries below it")
    elif name == "RANDOM_DELAY":
        if not re.fullmatch("[0-9]{1,9}", value):
            raise ImportEntryRejected("RANDOM_DELAY is not a number of minutes", "correct it")
        reading.delay_s = int(value) * 60 or None
        collector.note(place, f"RANDOM_DELAY={value} becomes jitter_s {int(value) * 60}: the same delay at every run of a schedule")
    elif name in reading.variables:
        if name == "SHELL":
            reading.has_posix_shell = PurePath(value).name in _POSIX_SHELLS
        collector.note(place, f"the value of {name} is not imported", SET_ON_WORKER)
    elif row is not None and row.handling == "problem":
        VARIABLES.check({name: value})
    else:
        collector.note(place, f"{name} is ignored: no mail is sent", "a handler's result and error are kept with the job")


def _add_entry(collector: ImportPlanBuilder, reading: _ParserState, place: str, line: str) -> None:
    if exported := _EXPORT.match(line):
        reading.variables[exported[1]] = None  # The entries below must not run without it.
        raise ImportEntryRejected("a crontab is not a shell script, and has no export", "write NAME=value")
    check_encoding(line)
    warnings: list[str] = []
    own_zone, line = split_zone(line)
    if re.match(r"-[0-9*]", line):
        line = line[1:]  # in cronie, a leading - keeps the run out of syslog
        warnings.append("dropped the leading '-', which only kept the run out of syslog")
    time, rest = _split(line, system=reading.system)
    _check_shape(time, rest, line)
    user, command = _user_and_command(reading, rest)
    flags = "" if (found := _FLAGS.match(command)) is None else found[0]
    command = command.removeprefix(flags)
    if "n" in flags or "q" in flags:
        warnings.append("dropped the flag -n or -q before the command, which only concerns cron's mail or log")
    command, stdin = split_percent(command)
    if not command:
        raise ImportEntryRejected("the entry has no command before the first %", "write the command, or \\% for a percent sign")
    name = name_with_digest(command_slug(command), "\0".join((user or "", command, stdin or "")), prefix=collector.settings.prefix)
    if time[0].startswith("@") and time[0].lower() not in (*MACROS, "@every"):
        # `@reboot` often repeats a scheduled command, and must not take a number. A mistyped macro could be any of the repeats.
        collector.identify(*([name] if time[0].lower() == "@reboot" else []))
        raise _unknown_macro(time[0])
    if _NO_SUCH_DAY.fullmatch(" ".join(time)):
        collector.skip(place, f"{' '.join(time)} is a day that never comes, so cron does not run this line either")
        return
    # The time is not part of the name, so an entry whose time changes keeps its schedule.
    seen = reading.seen[name] = reading.seen.get(name, 0) + 1
    if seen > 1:
        name = f"{name}-{seen}"
        warnings.append(f"the same command appears {seen} times so far; the names are numbered in file order")
    # If a field is missing, the first word of the command was taken for it, and the name is wrong.
    is_certain = time[0].startswith("@") or all(map(looks_like_field, time))
    collector.identify(*([name] if is_certain else []))
    timing = translate(time, warnings)
    named = own_zone or reading.zone
    if named is not None and PurePath(named).name == "localtime":
        if collector.settings.zone is None:
            raise ImportEntryRejected(f"the time zone {named} is that of the machine that runs cron", "give its name with --zone")
        named = None
    zone = collector.required_zone(named, "without CRON_TZ, it follows the time zone of cron's machine")
    warnings += _command_warnings(user, command, stdin)
    payload: dict[str, Any] = {"command": _variables_check(reading) + command}
    payload |= {name: value for name, value in (("stdin", stdin), ("user", user)) if value is not None}
    if len(reading.variables) > VARIABLES_MAX:
        raise ImportEntryRejected(
            f"{len(reading.variables):,} variables are set above this entry, but the limit is {VARIABLES_MAX}",
            "set a variable that only one command needs in that command, or move them to a file that the commands read",
        )
    if reading.variables:
        payload["variables"] = list(reading.variables)
    collector.add(
        ScheduleToImport(
            name=name,
            place=place,
            source=" ".join(time),
            source_name=command,
            cron=timing.cron,
            every_s=timing.every_s,
            time_zone=zone,
            job_template={
                "queue": collector.queue_or(DEFAULT_QUEUE),
                "payload": payload,
                "retry": {"max_attempts": 1},
                "timeout_s": TIMEOUT_S_LONG,
            },
            missed_runs=dict(_MISSED_RUNS),
            overlap="forbid" if "s" in flags else None,
            jitter_s=reading.delay_s,
            warnings=tuple(warnings),
        )
    )


def _variables_check(reading: _ParserState) -> str:
    """Return shell code that fails if one of the file's variables is not set, so that no handler runs the command without them."""
    names = [name for name in reading.variables if name not in _STANDARD_VARIABLES and _SHELL_VARIABLE.fullmatch(name)]
    tests = " ".join(f'"${{{name}?}}"' for name in names)
    return f": {tests}; " if names and reading.has_posix_shell else ""


def _check_shape(time: list[str], rest: str, line: str) -> None:
    """Reject a line that is not shaped like an entry. It may be a mistyped assignment of a secret, so no message quotes it."""
    if odd := re.search(r"[^ -~]", " ".join(time)):
        raise ImportEntryRejected(
            f"the time contains the character U+{ord(odd[0]):04X}", "retype it in ASCII, with spaces or tabs between fields"
        )
    fields = [word for word in time if looks_like_field(word)]
    if placeholder := _PLACEHOLDER.search(" ".join(time)) if fields and "=" not in "".join(time) else _PLACEHOLDER.match(line):
        raise ImportEntryRejected(
            f"the time has the placeholder {placeholder[0]}", "render the template, or import the output of crontab -l"
        )
    if len(time) > 5 and re.search(", | ,", " ".join(time)):
        raise ImportEntryRejected("a list must not contain spaces", "remove them from around the commas")
    if line.startswith("@") and re.match(r"\*(?:/\d+)?\s", rest):
        raise ImportEntryRejected(f"{time[0]} is followed by the time field {rest.split()[0]!r}", "write either a macro or five fields")
    # Later messages quote the time, so most of its words must be fields.
    if "=" in "".join(time) or (not line.startswith("@") and (len(time) < 5 or len(fields) < 3)):
        count = len(list(takewhile(looks_like_field, time)))
        if not count:
            raise ImportEntryRejected("the line is neither an entry nor a variable", f"{_FORMAT}, and a variable is: NAME=value")
        raise ImportEntryRejected(
            f"the entry has {count} of five time fields" + (" and no command" if count == len(line.split()) else ""), _FORMAT
        )


def _command_warnings(user: str | None, command: str, stdin: str | None) -> list[str]:
    warnings = []
    if stdin is not None:
        warnings.append("an unescaped % ends the command, as in cron, and the rest is payload.stdin; write \\% for a percent sign")
    if user in _COMMANDS:
        warnings.append(f"the user is {user}, which looks like a command; add the user, or give --user-format")
    if command.endswith(" \\"):
        warnings.append("the command ends with a backslash, but cron does not continue a command on the next line")
    if "\r" in command:
        warnings.append("the command contains a carriage return")
    return warnings


def _unknown_macro(macro: str) -> ImportEntryRejected:
    if macro.lower() == "@reboot":
        return ImportEntryRejected("@reboot is not a time and cannot be scheduled", "start the command from the machine's init system")
    if macro.lower() in ("@every_minute", "@every_second") or re.fullmatch(r"@\d+", macro):
        return ImportEntryRejected(
            f"{macro} counts from the end of the last run, which is not supported", "create one with every_s and overlap forbid"
        )
    return ImportEntryRejected(f"{macro} is not a cron macro", f"use one of {', '.join(sorted(MACROS))}, or @every 1h30m")


def _user_and_command(reading: _ParserState, rest: str) -> tuple[str | None, str]:
    if not reading.system:
        if not rest:
            raise ImportEntryRejected("the entry has no command", _FORMAT)
        return None, rest
    match = _USER.fullmatch(rest)
    if match is None or not match["command"]:
        raise ImportEntryRejected(
            "the entry has no user and command", "a system entry is: minute hour day month weekday user command; or give --user-format"
        )
    return match["user"], match["command"]


def split_percent(text: str) -> tuple[str, str | None]:
    """Split the text after a crontab entry's time into the command and its standard input, which is None if there is none.

    The first unescaped `%` ends the command, and each later one is a newline in the input. `\\%` is a literal percent sign.

    Two backslashes before a `%` are read as all crons read them (`do_command.c`). In the command, they escape each other, so the `%` ends
    the command. In the input, the second backslash escapes the `%`.
    """
    match = _COMMAND.match(text)
    assert match is not None
    command = _ESCAPED.sub(lambda found: "%" if found[0] == "\\%" else found[0], match[0]).rstrip(" \t")
    if match.end() == len(text):
        return command, None
    stdin = _PERCENT.sub(lambda found: "%" if found[0] == "\\%" else "\n", text[match.end() + 1 :])
    return command, stdin if not stdin or stdin.endswith("\n") else stdin + "\n"


def first_of(name: str) -> str | None:
    """Strip the suffix `-2`, `-3`, ... from the name of an imported schedule. Return None if the name has no such suffix.

    The importer adds these suffixes when a command appears several times in a crontab. If the user removes one of those lines, the next
    import renumbers the rest. The schedule with the highest number is then a leftover duplicate, which the stripped name helps to
    recognise.
    """
    match = _NUMBERED.fullmatch(name)
    return None if match is None else match["first"]


def command_slug(command: str) -> str:
    """Return a few words that identify a command: `/usr/bin/php /srv/shop/artisan schedule:run` gives `php-artisan-schedule-run`."""
    for segment in re.split(r"&&|\|\||[;|(){}]", _REDIRECTION.sub(" ", command)):
        words = [word for word in segment.split() if not re.match(r"[A-Za-z_]\w*=|[-&]", word)]
        if words and words[0] not in _PREPARATIONS:
            named = [word.strip("'\"").rstrip("/").rpartition("/")[2] for word in words]
            slug = re.sub(r"[^A-Za-z0-9._]+", "-", "-".join(named[:_SLUG_WORDS_MAX]))
            return slug[:_SLUG_LENGTH_MAX].strip("-._")
    return ""


def translate(time: list[str], warnings: list[str]) -> cron.CronTranslation:
    """Translate the words of an entry's time, as Vixie cron reads them. Raise `ImportEntryRejected` if there is no exact equivalent."""
    if time[0].lower() == "@every":
        warnings.append(EVERY_FROM_IMPORT)
        return cron.translate(" ".join(time))
    if time[0].startswith("@"):
        return cron.CronTranslation(time[0].lower())
    fields = []
    for kind, written in zip(FIELDS, time if len(time) == 5 else _five_fields(time, warnings), strict=True):
        text = translated(kind, written, warnings)
        for item in items_of(kind, text, "cron"):
            check_plain(kind, item)
            if item.step is not None and item.last is None and item.first != "*":
                warnings.append(f"crons differ on {kind.name} {item.text}; here it runs from {item.first} to the end of the field")
        fields.append(text)
    return cron.CronTranslation(" ".join(fields))


def _five_fields(time: list[str], warnings: list[str]) -> list[str]:
    """Reduce six or seven time fields, which supercronic and others allow, to five.

    Raise `ImportEntryRejected` if the dialects disagree on their meaning, or if dropping the extra fields would change the runs.
    """
    source, readings = " ".join(time), extended_readings(time)
    what = f"{source!r} has {len(time)} time fields, and cron would run {' '.join(time[5:])!r} as a command"
    if time[-1].isalpha() and time[-1].islower():
        raise ImportEntryRejected(what, "write five fields, or the command's full path if it is one")
    if len(readings) != 1 or readings[0].lost:
        raise ImportEntryRejected(what, "; ".join(map(str, readings)) or REWRITE)
    warnings.append(f"{source} has {len(time)} fields; dropped {readings[0].dropped}")
    return readings[0].cron.split()
