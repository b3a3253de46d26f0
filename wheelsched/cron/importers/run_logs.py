"""Parse logs of the old scheduler's runs: CSV or JSON Lines with a name and a time, or cron's own lines in syslog."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Final, Literal

from wheelsched.core.errors import InvalidRequest
from wheelsched.core.instants import INSTANT_MS_MAX
from wheelsched.core.json_documents import load_json
from wheelsched.core.text_files import check_encoding, normalise
from wheelsched.cron import TimeZoneOffsets
from wheelsched.cron.importers.local_time_conversion import instants_of_reading, parse_instant
from wheelsched.cron.importers.typed_fields import whole_file

LogFormat = Literal["csv", "jsonl", "syslog"]

# `Nov  5 03:17:01 web1 CRON[812]: (root) CMD (run-parts /etc/cron.hourly)`, with the date of RFC 3164 or of RFC 3339.
_SYSLOG: Final = re.compile(
    r"(?:<\d+>)?(?P<time>[A-Z][a-z]{2} [ \d]\d \d\d:\d\d:\d\d|\d{4}-\d\d-\d\dT\S+) \S+ [^\s:\[]+(?:\[\d+\])?: "
    r"\((?P<user>[^()]*)\) CMD \((?P<command>.*)\)\s*"
)
_SYSLOG_LINE: Final = re.compile(r"^(?:<\d+>)?(?:[A-Z][a-z]{2} [ \d]\d \d\d:\d\d:\d\d|\d{4}-\d\d-\d\dT\S+) \S+ \S+: ", re.MULTILINE)
_DELIMITERS: Final = ",;\t|"
_HEADER_LINES_MAX: Final = 20
_CMD: Final = re.compile(r"\) CMD \(")
_MONTHS: Final = ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec")
_DAY_MS: Final = 86_400_000
_EPOCH: Final = datetime(1970, 1, 1)


@dataclass(frozen=True, slots=True)
class OldSchedulerLoggedRun:
    """One run in the old scheduler's log.

    `name` is the old scheduler's name for the schedule. In cron's log, `name` is the command and `user` is the account that ran it.
    """

    name: str
    at_ms: int
    user: str | None = None


def read_log(text: str, *, zone: TimeZoneOffsets, until_ms: int, form: LogFormat | None = None) -> list[OldSchedulerLoggedRun]:
    """Parse the old scheduler's log and return its runs, oldest first.

    `zone` applies to times without an offset.
    `until_ms` is when the log was saved. Syslog dates have no year, so each gets the latest year that does not put it after that time.
    `form` is the log's format. If it is None, it is detected from the text.

    Raise `InvalidRequest`, with the line number, if a line is unreadable.
    """
    text = normalise(text)
    with whole_file():
        match form or _form_of(text):
            case "jsonl":
                entries = list(_jsonl(text, zone))
            case "syslog":
                entries = list(_syslog(text, zone, until_ms))
            case "csv":
                entries = list(_csv(text, zone))
    return sorted(entries, key=lambda entry: entry.at_ms)


def _form_of(text: str) -> LogFormat:
    if re.match(r"(?:\s*+#.*+)*+\s*+(?:\{|\[\s*[{\]])", text):
        return "jsonl"
    is_syslog = any(_SYSLOG.fullmatch(line) for line in text.split("\n")) or (_SYSLOG_LINE.search(text) and _header(text) is None)
    return "syslog" if is_syslog else "csv"


def _instant(text: str, zone: TimeZoneOffsets, place: str) -> int:
    """Parse a timestamp in RFC 3339 or in Unix seconds."""
    stripped = text.strip()
    try:
        if not re.fullmatch(r"\d{1,20}(?:\.\d+)?", stripped):
            return parse_instant(stripped, zone)
        at_ms = round(float(stripped) * 1000)
        if at_ms > INSTANT_MS_MAX:
            raise ValueError("is too large for Unix seconds; if it is in milliseconds, divide it by 1000")
        if re.fullmatch(r"20\d\d[01]\d[0-3]\d(?:\d{4})?|\d{5}(?:\.\d+)?", stripped):
            raise ValueError("looks like a date without separators or a spreadsheet's day number; write it like 2026-11-05T03:17:01Z")
        return at_ms
    except ValueError as error:
        raise InvalidRequest(f"{place}: time {stripped[:60]!r} {error}, or as Unix seconds") from None


def _header(text: str) -> tuple[int, str] | None:
    """Return the line index and the delimiter of the CSV header, or None if there is none. A title or comments may precede it."""
    lines = [(index, line) for index, line in enumerate(text.split("\n")) if line.strip()]
    for index, line in lines[:_HEADER_LINES_MAX]:
        for delimiter in _DELIMITERS:
            if {"name", "time"} <= {cell.strip().strip('"').strip().lower() for cell in line.split(delimiter)}:
                return index, delimiter
    return None


def _csv(text: str, zone: TimeZoneOffsets) -> Iterator[OldSchedulerLoggedRun]:
    lines, header = text.split("\n"), _header(text)
    if header is None:
        for number, line in enumerate(lines, 1):
            if line.strip():
                found = ", ".join(re.split(f"[{_DELIMITERS}]", line.strip().lower()))[:200]
                raise InvalidRequest(f"line {number}: the columns are {found}; the CSV header must include name and time")
        return
    skipped, delimiter = header
    rows = csv.reader(io.StringIO("\n".join(line.rstrip(" ") for line in lines[skipped:])), delimiter=delimiter, skipinitialspace=True)
    try:
        names = [cell.strip().lower() for cell in next(rows)]
        if names.count("name") != 1 or names.count("time") != 1:
            raise InvalidRequest(f"line {skipped + 1}: the CSV header must include name and time once each")
        name, time = names.index("name"), names.index("time")
        for row in rows:
            number, cells = skipped + rows.line_num, [cell.strip() for cell in row]
            if not any(cells) or [cell.lower() for cell in cells] == names or (cells[0].startswith("#") and not _has_time(cells, time)):
                continue
            # An unquoted delimiter would cut a name in the last column short. Before the time, it makes the time invalid.
            if len(cells) <= max(name, time) or (name == len(names) - 1 and any(cells[len(names) :])):
                raise InvalidRequest(
                    f"line {number}: found {len(cells)} columns, but name and time are columns {name + 1} and {time + 1} of {len(names)}; "
                    f"quote names that contain {delimiter!r}"
                )
            check_encoding(cells[name], line=number)
            yield OldSchedulerLoggedRun(cells[name], _instant(cells[time], zone, f"line {number}"))
    except csv.Error as error:
        raise InvalidRequest(f"line {skipped + rows.line_num}: not CSV ({error}); quote names that have commas or quotes") from error


def _has_time(cells: list[str], column: int) -> bool:
    return len(cells) > column and cells[column][:1].isdigit()


def _jsonl(text: str, zone: TimeZoneOffsets) -> Iterator[OldSchedulerLoggedRun]:
    """Yield the runs in a JSON log. It usually has one object per line, but any sequence or array of objects is accepted."""
    remedy = 'write one {"name": …, "time": …} per line'
    uncommented = re.sub(r"(?m)^[ \t]*#.*", "", text)
    with whole_file(remedy):
        for number, value in load_json(uncommented, unpack=True):
            name, time = (value.get("name"), value.get("time")) if isinstance(value, dict) else (None, None)
            if not isinstance(name, str) or isinstance(time, bool) or not isinstance(time, str | int | float | Decimal):
                raise InvalidRequest(f"line {number}: name and time are missing; {remedy}")
            yield OldSchedulerLoggedRun(name, _instant(str(time if isinstance(time, str | int) else float(time)), zone, f"line {number}"))


def _syslog(text: str, zone: TimeZoneOffsets, until_ms: int) -> Iterator[OldSchedulerLoggedRun]:
    """Yield the runs in syslog. Lines other than cron's CMD lines are ignored, but an unreadable CMD line is an error."""
    last_ms = 0
    for number, line in enumerate(text.split("\n"), 1):
        match = _SYSLOG.fullmatch(line)
        if match is not None:
            check_encoding(match["command"], line=number)
            last_ms = _syslog_time(match["time"], zone, until_ms, last_ms, f"line {number}")
            yield OldSchedulerLoggedRun(" ".join(match["command"].split()), last_ms, match["user"])
        elif _CMD.search(line) and not line.startswith("#") and re.search(r"\bcron", line, re.IGNORECASE):
            raise InvalidRequest(
                f"line {number}: not a cron line from syslog; expected `Nov  5 03:17:01 host CRON[812]: (root) CMD (command)`"
            )


def _syslog_time(text: str, zone: TimeZoneOffsets, until_ms: int, last_ms: int, place: str) -> int:
    if text[0].isdigit():
        return _instant(text, zone, place)
    month = _MONTHS.index(text[:3]) + 1 if text[:3] in _MONTHS else 0
    until = _EPOCH + timedelta(milliseconds=until_ms)
    hour, minute, second = (int(part) for part in text[7:].split(":"))
    # A log's clock may be slightly ahead, so a date up to one day in the future keeps its year. Search far enough back to find any February
    # 29.
    for year in range(until.year + 1, until.year - 9, -1):
        try:
            reading_s = (datetime(year, month, int(text[4:6]), hour, minute, second) - _EPOCH) // timedelta(seconds=1)
        except ValueError:
            continue
        instants = [at_s * 1000 for at_s in instants_of_reading(zone, reading_s)]
        if instants[0] <= until_ms + _DAY_MS:
            # In a repeated hour, choose the instant that keeps the log in time order.
            return next((at_ms for at_ms in instants if at_ms >= last_ms), instants[-1])
    raise InvalidRequest(f"{place}: {text!r} is not a date")
