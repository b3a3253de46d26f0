"""Decides which line of a crontab each schedule and each run belongs to. It does no I/O.

A schedule's name identifies its user, command and input. Lines that share these form a *family*, and the importer numbers them in file
order. Those numbers shift with every edit, so they only name new schedules. A stored schedule finds its line by its variables and times.

A family's schedules carry two labels for this, which their runs inherit. `VARIABLES_LABEL` has a digest of the variables that tell the
lines apart. `LINE_LABEL` has an id, which changes whenever the name may have passed to another line. A run needs both the name and the id.

Each machine may give those variables its own values. `VARIANTS_LABEL` keeps the digests that were stored earlier, so that every machine
recognizes its lines after an edit. `POSITION_LABEL` has the order of the lines. If a file has the stored times in the stored order, only
its variables can differ, so every line keeps a schedule with its times.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache, partial
from itertools import accumulate, chain, count
from typing import Final

from wheelsched.client import NewSchedule, Schedule
from wheelsched.commands.crontab_file import CrontabLine
from wheelsched.worker.tasks.schedules import DEFINITION_LABEL

LINE_LABEL: Final = "wheelsched.line"
VARIABLES_LABEL: Final = "wheelsched.variables"
VARIANTS_LABEL: Final = "wheelsched.variants"
POSITION_LABEL: Final = "wheelsched.position"
# Marks a paused schedule whose line has been removed, so that a new line does not pass for an edit of that one.
REMOVED_LABEL: Final = "wheelsched.removed"
IDENTITY_LABELS: Final = (LINE_LABEL, VARIABLES_LABEL, VARIANTS_LABEL, POSITION_LABEL, REMOVED_LABEL)

_UNLABELLED_ID: Final = "0"
_NUMBER: Final = re.compile(r"-[0-9]{1,7}\Z")  # The digest in a name has eight digits.
_SECRET_NAME: Final = re.compile("PASS|PWD|SECRET|TOKEN|KEY", re.IGNORECASE)
_NAMES_LENGTH_MAX: Final = 240  # With the digest, they must fit in a label.
_VARIANTS_MAX: Final = 24  # They must fit in a label.
_DIGEST_ROUNDS: Final = 20_000


def family_of(name: str) -> str:
    return _NUMBER.sub("", name)


def line_id(labels: Mapping[str, str]) -> str:
    """Return the id of the line for which a schedule or a run was made."""
    return labels.get(LINE_LABEL, _UNLABELLED_ID)


def is_line_gone(stored: Schedule | None, run_labels: Mapping[str, str]) -> bool:
    """Return whether the schedule that now has a run's schedule name shows that the run's line has been removed."""
    return stored is None or REMOVED_LABEL in stored.labels or line_id(stored.labels) != line_id(run_labels)


@dataclass(frozen=True, slots=True, repr=False)
class LineBinding:
    """A line, with the name and the identity labels that its schedule must have.

    `variable_names` tell it from the other lines of its family. `is_guess` says that only the order of the file chose its schedule.
    """

    line: CrontabLine
    name: str
    labels: Mapping[str, str]
    variable_names: tuple[str, ...]
    is_guess: bool = False

    def owns_run(self, labels: Mapping[str, str]) -> bool:
        """Return whether a run of the schedule `name` was made for this line."""
        if self.variable_names and not self.labels and LINE_LABEL not in labels:
            # A worker of 0.6.0 passes a name to another line without labelling it.
            return labels.get(DEFINITION_LABEL) == self.line.definition(self.name)
        return line_id(labels) == line_id(self.labels)


@dataclass(slots=True)
class LineAssignment:
    """The lines by schedule name, and the schedules without a line, each with the identity labels that it needs if it is kept."""

    bindings: dict[str, LineBinding] = field(default_factory=dict)
    leftovers: dict[str, dict[str, str]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class _Fingerprint:
    """The digest of some variables' values. Without `names`, it fits every line."""

    names: tuple[str, ...] = ()
    digest: str = ""

    @classmethod
    def of(cls, line: CrontabLine, names: tuple[str, ...]) -> _Fingerprint:
        if not names:
            return cls()
        values = json.dumps([line.entry.variables.get(name) for name in names])
        return cls(names, _slow_digest(values, family_of(line.schedule.name)))

    @classmethod
    def read(cls, schedule: Schedule) -> _Fingerprint:
        digest, _, names = schedule.labels.get(VARIABLES_LABEL, "").partition(" ")
        return cls(tuple(names.split()), digest)

    @classmethod
    def read_all(cls, schedule: Schedule) -> list[_Fingerprint]:
        """Return the fingerprints that machines have stored for a schedule, the latest first."""
        latest = cls.read(schedule)
        return [latest, *(cls(latest.names, digest) for digest in schedule.labels.get(VARIANTS_LABEL, "").split())]

    def labels(self) -> dict[str, str]:
        return {VARIABLES_LABEL: " ".join((self.digest, *self.names))} if self.names else {}


class LineMatcher:
    """Matches lines with schedules. It remembers each schedule's last line, which says more about its variables than its labels do."""

    def __init__(self) -> None:
        self._seen: dict[Hashable, LineBinding] = {}

    def assign(self, lines: Sequence[CrontabLine], schedules: Sequence[Schedule]) -> LineAssignment:
        """Give each line one of `schedules`, or a new name."""
        families: dict[str, tuple[list[CrontabLine], list[Schedule]]] = defaultdict(lambda: ([], []))
        for line in lines:
            families[family_of(line.schedule.name)][0].append(line)
        for schedule in sorted(schedules, key=lambda each: (len(each.name), each.name)):
            families[family_of(schedule.name)][1].append(schedule)
        keys = {each.name: (each.name, each.created_at, each.labels.get(DEFINITION_LABEL), line_id(each.labels)) for each in schedules}
        seen = {name: self._seen[key] for name, key in keys.items() if key in self._seen}
        assignment = LineAssignment()
        for name, members in families.items():
            _Family(name, *members, seen, assignment).assign()
        seen |= {name: binding for name, binding in assignment.bindings.items() if name in keys and not binding.is_guess}
        self._seen = {keys[name]: binding for name, binding in seen.items()}
        return assignment


_Timing = Callable[[Schedule | NewSchedule], Hashable]


def _zoned_times(schedule: Schedule | NewSchedule) -> Hashable:
    return schedule.cron, schedule.every_s, schedule.cron and schedule.time_zone, schedule.jitter_s or 0


def _times(schedule: Schedule | NewSchedule) -> Hashable:
    return schedule.cron, schedule.every_s


def _any_times(schedule: Schedule | NewSchedule) -> Hashable:
    return None


class _Family:
    """Adds the lines and schedules of one family to an assignment."""

    def __init__(
        self, name: str, lines: list[CrontabLine], schedules: list[Schedule], seen: Mapping[str, LineBinding], assignment: LineAssignment
    ) -> None:
        self._name, self._lines, self._schedules, self._seen, self._assignment = name, lines, schedules, seen, assignment
        self._free_lines = {line.place: line for line in lines}
        self._free_schedules = {schedule.name: schedule for schedule in schedules}
        self._by_times: dict[Hashable, dict[Hashable, CrontabLine]] = defaultdict(dict)  # one line for each definition
        for line in lines:
            self._by_times[_times(line.schedule)][_zoned_times(line.schedule), line.schedule.overlap] = line
        self._declared = {schedule.name: self._as_declared(schedule) for schedule in schedules}
        self._recorded = {schedule.name: _Fingerprint.read_all(schedule) for schedule in schedules}
        self._positions = _position_labels(lines)
        self._variable_names = _distinguishing_variables(lines)
        self._is_repeated = len(lines) > 1 or any(each.name != name or LINE_LABEL in each.labels for each in schedules)

    def assign(self) -> None:
        """Pair lines with schedules, from the strongest evidence to the weakest."""
        live = [each for each in self._schedules if REMOVED_LABEL not in each.labels]
        unknown = [each for each in self._schedules if not self._fingerprint(each).names]
        is_same_layout = self._has_layout_of(live)
        for timing in (_zoned_times, _times):
            self._pair_by_variables(self._schedules, timing, may_guess=not is_same_layout)
        self._pair_half_labelled(live)
        for timing in (_zoned_times, _times):
            self._pair(unknown, timing)
        if not is_same_layout:
            self._pair_by_variables(live, _any_times)  # The times were edited.
        for timing in (_zoned_times, _times):
            self._pair(live, timing)  # A variable was edited, or has another value on this machine.
        self._pair([each for each in unknown if REMOVED_LABEL not in each.labels], _any_times)
        self._pair_restored_lines()
        self._name_new_lines()
        for name, schedule in self._free_schedules.items():
            variables = self._variable_labels(schedule, self._fingerprint(schedule))
            labels = {LINE_LABEL: line_id(schedule.labels), **variables} if self._is_repeated else {}
            self._assignment.leftovers[name] = {**labels, REMOVED_LABEL: "true"}

    def _has_layout_of(self, schedules: Sequence[Schedule]) -> bool:
        """Return whether the lines have the times of these schedules, in the same order."""
        positions = {each.name: _position(each) if LINE_LABEL in each.labels else number for number, each in enumerate(schedules, 1)}
        stored = [_times(self._declared[name]) for name in sorted(positions, key=positions.__getitem__)]
        return stored == [_times(line.schedule) for line in self._lines]

    def _as_declared(self, schedule: Schedule) -> Schedule | NewSchedule:
        """Return a schedule with the times that its line gave it. `schedules set` can change those, but not the definition's digest."""
        digest = schedule.labels.get(DEFINITION_LABEL)
        seen = [self._seen[schedule.name].line] if schedule.name in self._seen else []
        others = (line for alike in self._by_times.values() for line in alike.values())
        lines = chain(seen, self._by_times.get(_times(schedule), {}).values(), others)
        return next((line.schedule for line in lines if line.definition(schedule.name) == digest), schedule)

    def _names_for(self, schedule: Schedule) -> tuple[str, ...]:
        """Return the variables that identify a schedule's line. Earlier ones stay, because other machines may have earlier files."""
        earlier = _Fingerprint.read(schedule).names
        if not earlier and schedule.name in self._seen:
            earlier = self._seen[schedule.name].variable_names
        return _fitting_label((*self._variable_names, *earlier))

    def _fingerprint(self, schedule: Schedule) -> _Fingerprint:
        seen = self._seen.get(schedule.name)
        return _Fingerprint.read(schedule) if seen is None else _Fingerprint.of(seen.line, self._names_for(schedule))

    def _recorded_at(self, index: int, schedule: Schedule) -> _Fingerprint:
        recorded = self._recorded[schedule.name]
        return recorded[index] if index < len(recorded) else _Fingerprint()

    def _variable_labels(self, schedule: Schedule, latest: _Fingerprint) -> dict[str, str]:
        """Return the labels that record `latest`. They keep the earlier values, except those that another line now has."""
        variants = [each for each in self._recorded[schedule.name] if each.names == latest.names and each != latest]
        taken = {_Fingerprint.of(line, latest.names) for line in self._lines} if variants else set()
        digests = [each.digest for each in variants if each not in taken][:_VARIANTS_MAX]
        return latest.labels() | ({VARIANTS_LABEL: " ".join(digests)} if digests else {})

    def _pair_by_variables(self, schedules: Sequence[Schedule], timing: _Timing, *, may_guess: bool = True) -> None:
        depth = max(map(len, self._recorded.values()), default=0)
        sources: list[Callable[[Schedule], _Fingerprint]] = [partial(self._recorded_at, index) for index in range(depth)]
        for fingerprint in (self._fingerprint, *sources):
            known = [each for each in schedules if fingerprint(each).names]
            for alike, lines in self._groups(known, timing, fingerprint):
                if not (is_guess := bool(_distinguishing_variables(lines))) or may_guess:
                    self._bind_in_order(alike, lines, is_guess=is_guess)

    def _pair_half_labelled(self, schedules: Sequence[Schedule]) -> None:
        """Go by the numbers while a machine with other values is still labelling the schedules, which it does one at a time."""
        for alike, lines in self._groups(schedules, _zoned_times, lambda _: _Fingerprint()):
            is_original = all(line_id(each.labels) == _UNLABELLED_ID and each.name not in self._seen for each in alike)
            if is_original and len(alike) == len(lines) and any(LINE_LABEL not in each.labels for each in alike):
                self._bind_in_order(alike, lines, is_guess=False)

    def _pair(self, schedules: Sequence[Schedule], timing: _Timing) -> None:
        for alike, lines in self._groups(schedules, timing, lambda _: _Fingerprint()):
            if len(alike) != len(lines):
                is_guess = True
            elif timing is _any_times:
                is_guess = bool(self._variable_names)
            else:
                is_guess = False
                alike.sort(key=_position)
            self._bind_in_order(alike, lines, is_guess=is_guess)

    def _groups(
        self, schedules: Sequence[Schedule], timing: _Timing, fingerprint: Callable[[Schedule], _Fingerprint]
    ) -> Iterator[tuple[list[Schedule], list[CrontabLine]]]:
        """Yield the free schedules that are alike in timing and fingerprint, with the free lines that fit them."""
        groups: dict[tuple[Hashable, _Fingerprint], list[Schedule]] = defaultdict(list)
        for schedule in schedules:
            if schedule.name in self._free_schedules:
                groups[timing(self._declared[schedule.name]), fingerprint(schedule)].append(schedule)
        for names in sorted({each.names for _, each in groups}, key=lambda names: (-len(names), names)):
            fitting = defaultdict(list)
            for line in self._free_lines.values():
                fitting[timing(line.schedule), _Fingerprint.of(line, names)].append(line)
            yield from ((groups[key], lines) for key, lines in fitting.items() if key in groups)

    def _pair_restored_lines(self) -> None:
        """Give a removed line that has come back with other times its schedule, if no other line has its variables."""
        for schedule in [each for each in self._free_schedules.values() if REMOVED_LABEL in each.labels]:
            fingerprint = self._fingerprint(schedule)
            known = {fingerprint, *self._recorded[schedule.name]}
            lines = [line for line in self._lines if _Fingerprint.of(line, fingerprint.names) in known]
            if len(lines) == 1 and lines[0].place in self._free_lines:
                self._bind_in_order([schedule], lines, is_guess=False)

    def _bind_in_order(self, schedules: list[Schedule], lines: list[CrontabLine], *, is_guess: bool) -> None:
        numbered = {line.schedule.name for line in lines}
        if len(schedules) > len(lines) and numbered <= {each.name for each in schedules}:
            schedules = [each for each in schedules if each.name in numbered]  # The numbers are the best guess.
        for schedule, line in zip(schedules, lines, strict=False):
            del self._free_schedules[schedule.name], self._free_lines[line.place]
            names, labels = self._names_for(schedule), {}
            if is_guess or self._needs_labels(schedule, line):
                fingerprint, earlier_id = _Fingerprint.of(line, names), line_id(schedule.labels)
                labels = {LINE_LABEL: _new_id(line, fingerprint, earlier_id) if is_guess else earlier_id, **self._positions[line.place]}
                labels |= fingerprint.labels() if is_guess else self._variable_labels(schedule, fingerprint)
            self._assignment.bindings[schedule.name] = LineBinding(line, schedule.name, labels, names, is_guess)

    def _needs_labels(self, schedule: Schedule, line: CrontabLine) -> bool:
        """Return whether to label a schedule. One that is otherwise up to date is left alone for as long as its times identify it."""
        if LINE_LABEL in schedule.labels or schedule.labels.get(DEFINITION_LABEL) != line.definition(schedule.name):
            return self._is_repeated or bool(self._names_for(schedule))
        return any(_zoned_times(other.schedule) == _zoned_times(line.schedule) and other.entry != line.entry for other in self._lines)

    def _name_new_lines(self) -> None:
        stored = {schedule.name for schedule in self._schedules}
        reserved = stored | {line.schedule.name for line in self._free_lines.values()}
        spare = (name for number in count(2) if (name := f"{self._name}-{number}") not in reserved)
        names = _fitting_label((*self._variable_names, *(name for each in self._schedules for name in self._names_for(each))))
        for line in self._free_lines.values():
            name = next(spare) if line.schedule.name in stored else line.schedule.name
            fingerprint = _Fingerprint.of(line, names)
            labels = {LINE_LABEL: _new_id(line, fingerprint), **fingerprint.labels()} if self._is_repeated or stored else {}
            self._assignment.bindings[name] = LineBinding(line, name, labels | self._positions[line.place], names)


def _position_labels(lines: Sequence[CrontabLine]) -> dict[str, dict[str, str]]:
    """Return the labels that number the lines, by place. The first needs none."""
    return {line.place: {POSITION_LABEL: str(position)} if position > 1 else {} for position, line in enumerate(lines, 1)}


def _position(schedule: Schedule) -> int:
    label = schedule.labels.get(POSITION_LABEL, "")
    return int(label) if label.isdecimal() else 1


def _distinguishing_variables(lines: Sequence[CrontabLine]) -> tuple[str, ...]:
    """Return a few variables that tell the lines apart as well as all do. Prefer those that the command names, and avoid passwords."""
    if len(lines) < 2:
        return ()

    def variety(*names: str) -> int:
        return len({tuple(map(line.entry.variables.get, names)) for line in lines})

    def rank(name: str) -> tuple[bool, bool, int, str]:
        return bool(_SECRET_NAME.search(name)), name not in lines[0].entry.command, -variety(name), name

    chosen: list[str] = []
    for name in sorted({name for line in lines for name in line.entry.variables if name.isidentifier()}, key=rank):
        if variety(*chosen, name) > variety(*chosen):
            chosen.append(name)
    return tuple(chosen)


def _fitting_label(names: Iterable[str]) -> tuple[str, ...]:
    """Return as many of the first names as fit in a label, sorted."""
    unique = list(dict.fromkeys(names))
    lengths = accumulate(len(name) + 1 for name in unique)
    return tuple(sorted(name for name, length in zip(unique, lengths, strict=True) if length <= _NAMES_LENGTH_MAX))


def _new_id(line: CrontabLine, fingerprint: _Fingerprint, earlier_id: str = "") -> str:
    """Return an id that is the same on every machine, because several may store an edit at once."""
    return hashlib.sha256(f"{_zoned_times(line.schedule)} {fingerprint.digest} {earlier_id}".encode()).hexdigest()[:8]


@lru_cache(maxsize=100_000)
def _slow_digest(values: str, salt: str) -> str:
    """Return a digest against which guesses are costly to test, because a value may be secret."""
    return hashlib.pbkdf2_hmac("sha256", values.encode(), salt.encode(), _DIGEST_ROUNDS, dklen=4).hex()
