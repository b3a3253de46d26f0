"""Load time zones by IANA name from one pinned copy of the zone database.

`ZoneData.of_package()` reads only the tzdata package. `PYTHONTZPATH` or the operating system's copy, which is often years old,
could make two nodes disagree.

A `ZoneData` represents one version. To follow updates, poll `is_current()`. After a change, create new ones until `fingerprint()`
is stable, because an installer writes file by file. `changed_zones` then lists the zones whose schedules must be recomputed.
"""

from __future__ import annotations

import hashlib
import importlib.resources
import re
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, timezone
from functools import lru_cache
from importlib.resources.abc import Traversable
from itertools import accumulate
from pathlib import Path
from typing import Final

from wheelsched.core.errors import InvalidSchedule
from wheelsched.cron.calendar import CYCLE_DAYS, CYCLE_YEARS, YEARS_MAX, days_before_year
from wheelsched.cron.tzif import changes_until, read_tzif, year_of

CYCLE_S: Final = CYCLE_DAYS * 86_400
_LONG_AGO_S: Final = -(1 << 62)
_FOR_EVER_S: Final = 1 << 62
# The longest real name has 32 characters. Names over this limit are truncated in errors and get no spelling suggestion.
_NAME_LENGTH_MAX: Final = 64


@dataclass(frozen=True, slots=True)
class UtcOffsetTransition:
    """A change of UTC offset: at `at_ms` the clock jumps from `reading_before` to `reading_after`, both local minutes since 1970."""

    at_ms: int
    reading_before: int
    reading_after: int

    @property
    def is_gap(self) -> bool:
        return self.reading_after > self.reading_before


@dataclass(frozen=True, slots=True, eq=False)
class TimeZoneOffsets:
    """The UTC offsets of one time zone over time.

    Time is divided into segments of constant offset, and each tuple has one item per segment. Segment i lasts from the Unix second
    `starts_s[i]` until `ends_s[i]`, and its offset is `offsets_s[i]` seconds east of UTC.

    `shown_s[i]` is the high-water mark of the local clock at the end of segment i, in local seconds since 1970 (exclusive). It never
    decreases, even when the clock is set back. The clock therefore first reaches or skips a local time in the first segment whose `shown_s`
    exceeds that time.
    """

    name: str
    digest: str
    starts_s: tuple[int, ...] = field(repr=False)
    ends_s: tuple[int, ...] = field(repr=False)
    offsets_s: tuple[int, ...] = field(repr=False)
    shown_s: tuple[int, ...] = field(repr=False)
    # From this instant on, the calendar and the zone repeat every `CYCLE_S`.
    cycle_from_s: int

    def fold(self, at_s: int) -> int:
        """Return the seconds to subtract from `at_s` to bring it into the years for which this zone stores offsets.

        The calendar and the zone repeat every 400 years (`CYCLE_S`), so the result is a multiple of that, and usually 0.
        """
        return max(0, (at_s - self.cycle_from_s) // CYCLE_S) * CYCLE_S

    def offset_s(self, at_s: int) -> int:
        return self.offsets_s[bisect_right(self.starts_s, at_s - self.fold(at_s)) - 1]

    def transitions(self, from_ms: int, to_ms: int) -> Iterator[UtcOffsetTransition]:
        """Yield the transitions with `from_ms <= at_ms < to_ms`. Finding the first takes O(log n)."""
        folded_s = self.fold(from_ms // 1000)
        index = bisect_right(self.starts_s, -(-from_ms // 1000) - folded_s - 1)
        while index < len(self.starts_s) and (self.starts_s[index] + folded_s) * 1000 < to_ms:
            at_s = self.starts_s[index] + folded_s
            before_s, after_s = at_s + self.offsets_s[index - 1], at_s + self.offsets_s[index]
            yield UtcOffsetTransition(at_s * 1000, before_s // 60, after_s // 60)
            index += 1

    def local_text(self, at_ms: int) -> str:
        """Format an instant in local time, to the second, such as `2026-03-08T03:00:00-07:00`.

        Raise `OverflowError` after the year 9999.
        """
        at_s = at_ms // 1000
        offset = timezone(timedelta(seconds=self.offset_s(at_s)))
        return (datetime(1970, 1, 1, tzinfo=UTC) + timedelta(seconds=at_s)).astimezone(offset).isoformat()


class ZoneData:
    """One version of the time zone database. Zones are loaded on first use and cached."""

    def __init__(self, root: Traversable) -> None:
        """Open the database in `root`, which holds `tzdata.zi` and a TZif file per zone, as in the tzdata package and on most systems."""
        self._root = root
        self._zones: dict[str, TimeZoneOffsets] = {}
        index = self._read_index_bytes()
        self.version, self.names, self._links = _read_index(index.decode("utf-8"))
        self._fingerprint = _fingerprint(self.version, index)

    @classmethod
    def of_package(cls) -> ZoneData:
        """Open the database of the installed tzdata package."""
        return cls(importlib.resources.files("tzdata").joinpath("zoneinfo"))

    @classmethod
    def of_folder(cls, folder: Path) -> ZoneData:
        """Open the database in a directory, for example to test patched data."""
        return cls(folder)

    def fingerprint(self) -> str:
        """Return the version and a digest of all rules: `2026b-` and 32 hexadecimal digits. A patched copy has a different digest."""
        return self._fingerprint

    def is_current(self) -> bool:
        """Return whether the files on disk are still this version. This reads 100 KB in about 0.2 ms, so call it off the event loop."""
        try:
            index = self._read_index_bytes()
        except OSError:
            return False  # an update is in progress
        return _fingerprint(self.version, index) == self._fingerprint

    def _read_index_bytes(self) -> bytes:
        return self._root.joinpath("tzdata.zi").read_bytes()

    def zone(self, name: str) -> TimeZoneOffsets:
        """Return the zone or alias with exactly this name.

        Raise `InvalidSchedule` for anything else, such as an offset, path or `localtime`.
        """
        known = self._zones.get(name)
        if known is None:
            # Only names from the index are used as paths, which prevents path traversal.
            if name not in self.names:
                raise _unknown_zone(name, self.names, self.version)
            known = self._zones[name] = build_zone(name, self._read_file(name))
        return known

    def _read_file(self, name: str) -> bytes:
        """Read a zone's file, or that of the zone it links to: Debian lists `US/Pacific` but ships its file in another package."""
        for candidate in (name, self._links.get(name, "")):
            if candidate in self.names:
                with suppress(FileNotFoundError, NotADirectoryError):
                    return self._root.joinpath(*candidate.split("/")).read_bytes()
        detail = f"time zone {name!a} is listed in the IANA database ({self.version}), but its file is not installed on this node"
        raise InvalidSchedule(detail, errors=[{"pointer": "/time_zone", "detail": detail}])


def build_zone(name: str, data: bytes) -> TimeZoneOffsets:
    """Build a zone from the bytes of its TZif file. This is linear in the years covered, and takes about a millisecond."""
    file = read_tzif(data)
    last_s = max(file.changes[-1][0] if file.changes else 0, 0)
    # Start the cycle after a full year under the footer's rule alone, so that no explicitly listed transition still affects it.
    cycle_from_year = year_of(last_s) + 3
    changes = list(changes_until(file, cycle_from_year + CYCLE_YEARS + YEARS_MAX + 1))
    starts_s = (_LONG_AGO_S, *(at_s for at_s, _ in changes))
    ends_s = (*starts_s[1:], _FOR_EVER_S)
    offsets_s = (file.first_offset_s, *(offset_s for _, offset_s in changes))
    shown_s = tuple(accumulate((end_s + offset_s for end_s, offset_s in zip(ends_s, offsets_s, strict=True)), max))
    digest = hashlib.blake2b(data, digest_size=16, person=b"ws-zone").hexdigest()
    return TimeZoneOffsets(name, digest, starts_s, ends_s, offsets_s, shown_s, days_before_year(cycle_from_year) * 86_400)


def changed_zones(old: ZoneData, new: ZoneData, names: Iterable[str]) -> list[str]:
    """Return the zones in `names`, in order, whose files differ between the databases `old` and `new`.

    A zone that exists in only one database counts as changed. A zone also counts as changed if its old file was overwritten before `old`
    loaded it. It cannot be compared then, and recomputing its schedules needlessly is harmless.
    """
    if old.fingerprint() == new.fingerprint():
        return []
    old_is_there = old.is_current()
    return [name for name in names if _has_changed(old, new, name, old_is_there=old_is_there)]


def _has_changed(old: ZoneData, new: ZoneData, name: str, *, old_is_there: bool) -> bool:
    if name not in old.names or name not in new.names:
        return (name in old.names) != (name in new.names)
    if not (old_is_there or name in old._zones):
        return True
    try:
        return old.zone(name).digest != new.zone(name).digest
    except InvalidSchedule:  # listed, but not installed
        return True


def _fingerprint(version: str, index: bytes) -> str:
    return f"{version}-{hashlib.blake2b(index, digest_size=16, person=b'ws-zone-data').hexdigest()}"


@lru_cache(maxsize=1)  # parsing would otherwise be much of a test node's startup time
def _read_index(text: str) -> tuple[str, frozenset[str], dict[str, str]]:
    """Parse `tzdata.zi` into its version, the names of all zones and links, and the target of each link."""
    lines = text.splitlines()
    first = lines[0].split() if lines else []
    if first[:2] != ["#", "version"] or len(first) != 3:
        raise ValueError("tzdata.zi does not begin with its version")
    parts = [line.split() for line in lines if line[:2] in ("Z ", "L ")]
    links = {part[2]: part[1] for part in parts if part[0] == "L"}
    return first[2], frozenset(part[1] for part in parts if part[0] == "Z").union(links), links


def _unknown_zone(name: str, names: frozenset[str], version: str) -> InvalidSchedule:
    quoted = ascii(name) if len(name) <= _NAME_LENGTH_MAX else f"{name[:_NAME_LENGTH_MAX]!a}..."
    detail = f"time zone {quoted} is not in the IANA database ({version}); {_zone_advice(name, names)}"
    return InvalidSchedule(detail, errors=[{"pointer": "/time_zone", "detail": detail}])


def _zone_advice(name: str, names: frozenset[str]) -> str:
    if not name:
        return "write UTC or a name such as Europe/Berlin"
    if len(name) <= _NAME_LENGTH_MAX and (meant := _meant_zone(name, names)):
        return f"did you mean {meant}?"
    if re.fullmatch("[A-Z]{2,5}", name):
        return "an abbreviation is not a zone, and many are ambiguous: write the name of a place, such as Europe/Berlin"
    if name == "localtime":
        return "the local zone may differ between nodes: use its IANA name"
    if any(character.isdigit() for character in name):
        return "offsets and rules are not zones: write a name such as Europe/Berlin, or Etc/GMT+5 for five hours behind UTC"
    return "write a name such as Europe/Berlin; a zone is named after one city, which may not be yours"


def _meant_zone(name: str, names: frozenset[str]) -> str | None:
    """Guess which of `names` the misspelt zone `name` stands for. Return None unless there is exactly one candidate.

    Abbreviations and offsets are not corrected, because changing one character there gives a different time.
    """
    typed = name.strip().lower().replace(" ", "_")
    folded = {known.lower(): known for known in names}
    if typed in folded:
        return folded[typed]
    if re.search("[0-9]", typed):
        return None
    places = {known: zone for known, zone in folded.items() if "/" in known and not known.startswith("etc/")}
    close = [zone for known, zone in places.items() if _is_one_slip(typed, known) or known.endswith(f"/{typed}")]
    return close[0] if len(close) == 1 else None


def _is_one_slip(typed: str, known: str) -> bool:
    """Return whether `typed` is `known` with one typo: a character added, left out, replaced, or swapped with its neighbour."""
    same = next((at for at, (one, other) in enumerate(zip(typed, known, strict=False)) if one != other), min(len(typed), len(known)))
    typed, known = typed[same:], known[same:]
    return typed[1:] in (known, known[1:]) or typed == known[1:] or typed[1::-1] + typed[2:] == known
