"""The result of an import: schedules, each validated as the server would validate it, and the entries that could not be imported."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any, Final

from wheelsched.core import exact_json
from wheelsched.core.errors import InvalidRequest, InvalidSchedule
from wheelsched.core.instants import format_instant
from wheelsched.core.json_documents import load_one_json
from wheelsched.core.limits import (
    ATTEMPTS_MAX,
    DELAY_S_MAX,
    EVERY_S_MIN,
    LABEL_KEY_LENGTH_MAX,
    LABEL_VALUE_LENGTH_MAX,
    LABELS_MAX,
    NAME_LENGTH_MAX,
    PAYLOAD_BYTES_DEFAULT,
    TIMEOUT_S_MAX,
    TIMEOUT_S_MIN,
    WINDOW_S_MAX,
)
from wheelsched.core.names import NAME, valid_name
from wheelsched.core.text_files import STRAY_BYTE, TextFileReadError
from wheelsched.cron import ScheduleTiming, ZoneData, parse, warnings
from wheelsched.cron.importers.dst_differences import DIALECTS, ImportFireTimeDifferences, divergence
from wheelsched.cron.importers.local_time_conversion import parse_instant
from wheelsched.cron.long_steps import without_long_steps

NEXT_RUNS: Final = 5
MARK: Final = "import"
_SOURCE_LABELS_MAX: Final = LABELS_MAX - 1  # Storing a schedule adds a label that records its fields.
_CONCURRENCY_MAX: Final = 1_000_000
_END_OF_TIME_MS: Final = 253_402_300_800_000  # 10000-01-01T00:00:00Z


@dataclass(frozen=True, slots=True)
class ImportProblem:
    """An error or a note about the input of an import. Errors are entries that could not be imported; notes are only for information.

    `place`: the location in the source.
    `what`, `remedy`: the message, and the advice that goes with it.
    `names`: the names of the schedules that a failed entry would have become. It is empty if they are unknown, and the error may then
    concern any schedule from this source.
    """

    place: str
    what: str
    remedy: str = ""
    names: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.place}: {self.what}" + (f"; {self.remedy}" if self.remedy else "")


class ImportEntryRejected(Exception):
    """An entry cannot be imported. `ImportPlanBuilder` records an `ImportProblem` at the entry's location, or at `place` if given."""

    def __init__(self, what: str, remedy: str, *, place: str | None = None) -> None:
        super().__init__(what)
        self.what = what
        self.remedy = remedy
        self.place = place


@dataclass(frozen=True, slots=True)
class ImportSettings:
    """The options that all importers take.

    `now_ms` is the time from which upcoming runs are computed.
    `queue`, if set, is the queue for all jobs, instead of the queues that the input names.
    `prefix` is added to every schedule's name.
    `zone` is the time zone to use if the input names none. If it is None, an entry that follows its machine's zone is a problem.
    `origin` identifies the imported file, if known. Schedules are labelled with it, so that a later import can find those that were removed
    from the file.
    """

    zones: ZoneData
    now_ms: int
    queue: str | None = None
    prefix: str = ""
    zone: str | None = None
    origin: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleToImport:
    """A schedule to be created, with either `cron` or `every_s`.

    `source` is the timing as it was originally written, and `source_name` is what the old scheduler's logs call the schedule.
    """

    name: str
    place: str
    source: str
    source_name: str
    job_template: dict[str, Any]
    cron: str | None = None
    time_zone: str = "UTC"
    every_s: float | None = None
    anchor_at_ms: int | None = None
    missed_runs: dict[str, Any] | None = None
    overlap: str | None = None
    max_concurrency: int | None = None
    paused: bool = False
    start_at_ms: int | None = None
    end_at_ms: int | None = None
    jitter_s: float | None = None
    next_runs_ms: tuple[int, ...] = ()
    warnings: tuple[str, ...] = ()
    divergence: ImportFireTimeDifferences | None = None

    @property
    def when(self) -> str:
        """Return the timing for display, such as `0 3 * * *` or `every 90 s`."""
        return self.cron if self.cron is not None else f"every {self.every_s:.12g} s"

    def spec(self, *, shadow: bool = False) -> dict[str, Any]:
        """Return the body of `PUT /v1/schedules/{name}`, omitting fields that have the server's defaults."""
        instants = {"anchor_at": self.anchor_at_ms, "start_at": self.start_at_ms, "end_at": self.end_at_ms}
        body: dict[str, Any] = {}
        if self.cron is not None:
            body |= {"cron": without_long_steps(self.cron), "time_zone": self.time_zone}
        else:
            body["every_s"] = self.every_s
        body |= {name: format_instant(at_ms) for name, at_ms in instants.items() if at_ms is not None}
        given = {
            "jitter_s": self.jitter_s,
            "missed_runs": self.missed_runs,
            "overlap": self.overlap,
            "max_concurrency": self.max_concurrency,
        }
        body |= {name: value for name, value in given.items() if value is not None}
        if self.paused:
            body["paused"] = True
        if shadow:
            body["shadow"] = True
        return body | {"job_template": self.job_template}

    def document(self, *, shadow: bool = False) -> dict[str, Any]:
        """Return the schedule's entry in a plan's JSON, which `read_plan` can read back."""
        return {
            "name": self.name,
            "place": self.place,
            "source": self.source,
            "source_name": self.source_name,
            "spec": self.spec(shadow=shadow),
            "next_runs": [format_instant(at_ms) for at_ms in self.next_runs_ms],
            "warnings": list(self.warnings),
            "differences": None if self.divergence is None else self.divergence.document(),
        }


@dataclass(frozen=True, slots=True)
class ImportPlan:
    """The result of reading another scheduler's configuration: the schedules to create, and the problems found.

    `notes` are not failures: they say what was assumed or deliberately left out.
    `mark` identifies the imported file, or is None if that is unknown. Every schedule has it as its `import` label (`MARK`), so that a
    later import can tell which ones were removed.
    `skipped` counts the entries left out with a note.
    `has_bad_lines` means that the source is a crontab that must not run at all, because any line may depend on one that has a problem.
    """

    source: str
    schedules: tuple[ScheduleToImport, ...] = ()
    problems: tuple[ImportProblem, ...] = ()
    notes: tuple[ImportProblem, ...] = ()
    mark: str | None = None
    skipped: int = 0
    has_bad_lines: bool = False

    @property
    def unidentified(self) -> tuple[ImportProblem, ...]:
        """Return the problems for which the names of the affected schedules are unknown.

        While any exist, a schedule that is missing from the plan may have failed to import, rather than been removed from the source.
        """
        return tuple(problem for problem in self.problems if not problem.names)

    def document(self, *, shadow: bool = False) -> dict[str, Any]:
        def description(problem: ImportProblem) -> dict[str, str]:
            return {"place": problem.place, "what": problem.what, "remedy": problem.remedy}

        return {
            "source": self.source,
            "schedules": [schedule.document(shadow=shadow) for schedule in self.schedules],
            "problems": [description(problem) for problem in self.problems],
            "notes": [description(note) for note in self.notes],
        }


@dataclass
class ImportPlanBuilder:
    """Builds an `ImportPlan` from what an importer finds, and validates each schedule as the server would.

    An importer handles each entry of its input, such as a crontab line, inside `with builder.entry(place)`. It calls `identify` as soon as
    it knows the schedule's name. The block must then call `add` or `skip`, or report a problem. If it does none of these, the builder
    records a problem itself, so that no entry is lost silently.
    """

    source: str
    settings: ImportSettings
    _schedules: dict[str, ScheduleToImport] = field(default_factory=dict)
    _problems: list[ImportProblem] = field(default_factory=list)
    _notes: dict[ImportProblem, None] = field(default_factory=dict)
    _skipped: int = 0
    _place: str = ""
    _names: tuple[str, ...] = ()

    @contextmanager
    def entry(self, place: str) -> Iterator[None]:
        """Wrap the handling of one entry of the source, such as a crontab line, located at `place`.

        Record a problem if the block raises `ImportEntryRejected`, or ends without adding a schedule, a problem or a skip. Entries may be
        nested, as the targets of one EventBridge rule are.
        """
        before = self._outcomes
        with self.at(place):
            yield
            if self._outcomes == before:
                raise ImportEntryRejected("this entry was not understood", "create its schedule manually")

    @contextmanager
    def at(self, place: str) -> Iterator[None]:
        """Catch `ImportEntryRejected` and other input errors in the `with` block, record them as a problem at `place`, and continue.

        Unlike `entry`, the block need not produce anything, so use this for other input, such as a setting.
        """
        outer = self._place, self._names
        self._place = place
        try:
            yield
        except ImportEntryRejected as rejected:
            self.problem(rejected.place or self._place, rejected.what, rejected.remedy)
        except TextFileReadError as error:
            self.problem(self._place, error.what, error.remedy)
        except InvalidSchedule as error:
            self.problem(self._place, *_what_and_remedy(error))
        except RecursionError:
            self.problem(self._place, "a value is nested too deeply", "store such arguments elsewhere and pass a reference")
        finally:
            self._place, self._names = outer

    def identify(self, *names: str, place: str | None = None) -> None:
        """Record the names of the schedules that the current entry will become. Pass the final names, as `full_name` returns them.

        The import option `--prune` acts on existing schedules that are missing from the plan. If this entry fails to import, its schedules
        will be missing too, and the recorded names tell `--prune` to leave them alone. Call this only if the names are certain.

        `place`, if given, replaces the entry's location in messages.
        """
        self._place, self._names = place or self._place, names

    def skip(self, place: str, why: str, remedy: str = "") -> None:
        """Leave out an entry that is not a recurring schedule, with a note."""
        self._skipped += 1
        self.note(place, why, remedy)

    def problem(self, place: str, what: str, remedy: str) -> None:
        self._problems.append(ImportProblem(place, what, remedy, self._names))

    @property
    def _outcomes(self) -> int:
        return len(self._schedules) + len(self._problems) + self._skipped

    def note(self, place: str, what: str, remedy: str = "") -> None:
        self._notes[ImportProblem(place, what, remedy)] = None

    def required_zone(self, named: str | None, cause: str) -> str:
        """Return `named`, the source's time zone, or else the user's `--zone`. Without either, raise `ImportEntryRejected` with `cause`."""
        zone = named or self.settings.zone
        if zone is None:
            raise ImportEntryRejected(cause, "give the zone with --zone, such as --zone UTC")
        return zone

    def queue_or(self, default: str) -> str:
        return self.settings.queue if self.settings.queue is not None else default

    def full_name(self, text: str) -> str:
        """Convert `text`, a name in the old scheduler, to a valid schedule name with the import's prefix.

        Different texts give different names.
        """
        return valid_name(text, prefix=self.settings.prefix)

    def is_taken(self, name: str) -> bool:
        return name in self._schedules

    def add(self, schedule: ScheduleToImport) -> None:
        """Validate a schedule, compute its next runs and warnings, and add it to the plan. Raise `ImportEntryRejected` if it is invalid."""
        try:
            self._add(schedule)
        except ImportEntryRejected:
            self._names = tuple(dict.fromkeys((*self._names, schedule.name)))
            raise

    def _add(self, schedule: ScheduleToImport) -> None:
        if not NAME.fullmatch(schedule.name):
            raise ImportEntryRejected(
                f"{schedule.name!r} is not a valid name", f"names have 1 to {NAME_LENGTH_MAX} of A-Z a-z 0-9 . _ -; give another --prefix"
            )
        taken = self._schedules.get(schedule.name)
        if taken is not None:
            raise ImportEntryRejected(
                f"the name {schedule.name} is taken by {taken.place}", "rename one, or import them separately with --prefix"
            )
        schedule = self._marked(schedule)
        _check_template(schedule.job_template)
        _check_bounds(schedule)
        self._schedules[schedule.name] = self._with_runs(schedule)

    def plan(self) -> ImportPlan:
        return ImportPlan(
            self.source, tuple(self._schedules.values()), tuple(self._problems), tuple(self._notes), self._mark, self._skipped
        )

    @property
    def _mark(self) -> str | None:
        # Include the prefix, because two machines may have crontabs at the same path.
        parts = (self.source, self.settings.prefix, self.settings.origin)
        if self.settings.origin is None:
            return None
        # A path may contain bytes that are not UTF-8.
        return " ".join(filter(None, parts)).encode("utf-8", "replace").decode()[-LABEL_VALUE_LENGTH_MAX:]

    def _marked(self, schedule: ScheduleToImport) -> ScheduleToImport:
        marks = {} if self._mark is None else {MARK: self._mark}
        # The mark comes first so that it survives the label limit, and last so that no label of the source overrides it.
        labels, dropped = kept_labels(marks | schedule.job_template.get("labels", {}) | marks)
        if not labels:
            return schedule
        return replace(schedule, job_template={**schedule.job_template, "labels": labels}, warnings=(*schedule.warnings, *dropped))

    def _with_runs(self, schedule: ScheduleToImport) -> ScheduleToImport:
        now_ms = self.settings.now_ms
        # The server counts an interval without an anchor from its start time, or from when it was stored.
        anchor_ms = max(now_ms, schedule.start_at_ms or 0)
        timing = timing_of(schedule, self.settings.zones, anchor_ms=anchor_ms)
        runs = tuple(timing.upcoming(now_ms, NEXT_RUNS))
        if not runs:
            raise ImportEntryRejected(
                f"{schedule.source} has no run after {format_instant(self.settings.now_ms)}: it ended at "
                f"{format_instant(schedule.end_at_ms or self.settings.now_ms)}",
                "there is nothing to import; remove it from the source",
            )
        description, found = schedule.warnings, None
        if timing.expression is not None and timing.zone is not None:
            found = divergence(DIALECTS[self.source], schedule.source, timing, self.settings.zones, now_ms)
            description += (*warnings(timing.expression, timing.zone, now_ms), *([found.sentence(timing.zone)] if found else ()))
        return replace(schedule, next_runs_ms=runs, warnings=description, divergence=found)


def timing_of(schedule: ScheduleToImport, zones: ZoneData, *, anchor_ms: int | None = None) -> ScheduleTiming:
    """Return a schedule's `ScheduleTiming`, using `anchor_ms` for an interval without an anchor. Raise `ImportEntryRejected` if the server
    would reject it.
    """
    start_ms = -1 if schedule.start_at_ms is None else schedule.start_at_ms
    # Five-digit years cannot be formatted.
    end_ms = _END_OF_TIME_MS if schedule.end_at_ms is None else schedule.end_at_ms
    if schedule.cron is None:
        assert schedule.every_s is not None
        anchor_ms = schedule.anchor_at_ms if schedule.anchor_at_ms is not None else anchor_ms
        assert anchor_ms is not None
        return ScheduleTiming.of_interval(interval_ms(schedule.every_s), anchor_ms, start_ms, end_ms)
    try:
        return ScheduleTiming.of_cron(parse(schedule.cron, name=schedule.name), zones.zone(schedule.time_zone), start_ms, end_ms)
    except InvalidSchedule as error:
        raise _refused(schedule, error) from error


def interval_ms(every_s: float) -> int:
    every_ms = round(every_s * 1000)
    if every_ms < 1:
        raise ImportEntryRejected(f"an interval of {every_s:g} s is below a millisecond", "write one of at least 0.001 s")
    return every_ms


def _refused(schedule: ScheduleToImport, error: InvalidSchedule) -> ImportEntryRejected:
    what, remedy = _what_and_remedy(error)
    quoted = schedule.source if schedule.source == schedule.cron or schedule.cron is None else f"{schedule.source} ({schedule.cron})"
    return ImportEntryRejected(f"{quoted}: {what}", remedy)


def _what_and_remedy(error: InvalidSchedule) -> tuple[str, str]:
    # The column is dropped, because it counts in our expression and not in the source.
    what, _, remedy = re.sub(r", column \d+$", "", error.detail).partition("; ")
    return what, remedy or "correct it at the source, or create the schedule manually"


def attempts_of(retries: int, field_name: str) -> int:
    """Convert a number of retries to `retry.max_attempts`. Raise `ImportEntryRejected` if a job cannot have that many."""
    if retries >= ATTEMPTS_MAX:
        raise ImportEntryRejected(f"{field_name} allows more than {ATTEMPTS_MAX - 1} retries, the most that a job can have", "lower it")
    return retries + 1


def whole(number: float) -> int | float:
    return int(number) if number == int(number) else number


def _check_template(template: Mapping[str, Any]) -> None:
    queue = template["queue"]
    if not NAME.fullmatch(queue):
        raise ImportEntryRejected(f"{queue!r} is not a valid queue name", "give one with --queue")
    try:
        text = exact_json.write(template.get("payload"), allow_nan=False)
    except ValueError:
        raise ImportEntryRejected(
            "the payload has a number that JSON cannot represent: NaN or one beyond 1e308", "correct it at the source"
        ) from None
    except TypeError as error:
        raise ImportEntryRejected(
            f"the payload has a value that JSON cannot represent ({error})", "pass a string or a number instead"
        ) from None
    if STRAY_BYTE.search(text):
        raise ImportEntryRejected("the payload has a byte that is not UTF-8", "save the file as UTF-8")
    size = len(text.encode("utf-8", "surrogatepass"))
    if size > PAYLOAD_BYTES_DEFAULT:
        raise ImportEntryRejected(
            f"the payload has {size} bytes, the limit is {PAYLOAD_BYTES_DEFAULT}", "store large arguments elsewhere and pass a reference"
        )


def _check_bounds(schedule: ScheduleToImport) -> None:
    template = schedule.job_template
    for name, value, low, high in (
        ("every_s", schedule.every_s, EVERY_S_MIN, DELAY_S_MAX),
        ("max_concurrency", schedule.max_concurrency, 1, _CONCURRENCY_MAX),
        ("jitter_s", schedule.jitter_s, 0, WINDOW_S_MAX),
        ("missed_runs.starting_deadline_s", (schedule.missed_runs or {}).get("starting_deadline_s"), 0, DELAY_S_MAX),
        ("timing.window_s", (template.get("timing") or {}).get("window_s"), 1, WINDOW_S_MAX),
        ("timeout_s", template.get("timeout_s"), TIMEOUT_S_MIN, TIMEOUT_S_MAX),
        ("start_deadline_s", template.get("start_deadline_s"), 0, DELAY_S_MAX),
    ):
        if value is not None and not low <= value <= high:
            raise ImportEntryRejected(
                f"{name} would be {value}, outside {low} to {high}", "change it at the source, or create the schedule manually"
            )


def kept_labels(labels: Mapping[str, str]) -> tuple[dict[str, str], tuple[str, ...]]:
    """Return the labels that fit a job's limits, preferring earlier ones, and a warning that names those dropped."""
    kept: dict[str, str] = {}
    dropped: list[str] = []
    for key, value in labels.items():
        fits = 0 < len(key) <= LABEL_KEY_LENGTH_MAX and len(value) <= LABEL_VALUE_LENGTH_MAX and len(kept) < _SOURCE_LABELS_MAX
        if fits:
            kept[key] = value
        else:
            dropped.append(key)
    if not dropped:
        return kept, ()
    return kept, (
        f"left out of the labels ({_SOURCE_LABELS_MAX} at most, keys up to {LABEL_KEY_LENGTH_MAX} characters): {', '.join(dropped)}",
    )


def read_plan(text: str, place: str) -> list[ScheduleToImport]:
    """Parse the schedules from the JSON of `ImportPlan.document`. Raise `InvalidRequest` if the text is not a plan."""
    try:
        document = load_one_json(text)
    except TextFileReadError as error:
        raise InvalidRequest(f"{place}: {error.place}: {error.what}; write it with `wheelsched import ... --json`") from error
    entries = document.get("schedules") if isinstance(document, dict) else None
    if not isinstance(entries, list):
        raise InvalidRequest(f"{place} is not a plan: it has no list `schedules`; write it with `wheelsched import ... --json`")
    return [_planned(entry, f"{place}, schedule {number}") for number, entry in enumerate(entries, 1)]


def _planned(entry: Any, place: str) -> ScheduleToImport:
    def instant(name: str) -> int | None:
        value = spec.get(name)
        return None if value is None else parse_instant(value)

    try:
        spec = entry["spec"]
        planned = ScheduleToImport(
            name=str(entry["name"]),
            place=str(entry.get("place", place)),
            source=str(entry.get("source", "")),
            source_name=str(entry.get("source_name", entry["name"])),
            job_template=dict(spec["job_template"]),
            cron=spec.get("cron"),
            time_zone=spec.get("time_zone", "UTC"),
            every_s=spec.get("every_s"),
            anchor_at_ms=instant("anchor_at"),
            paused=bool(spec.get("paused", False)),
            start_at_ms=instant("start_at"),
            end_at_ms=instant("end_at"),
            jitter_s=spec.get("jitter_s"),
        )
        if (planned.cron is None) == (planned.every_s is None):
            raise ValueError("exactly one of cron and every_s is required")
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        detail = f"{error.args[0]} is missing" if isinstance(error, KeyError) else str(error)
        raise InvalidRequest(f"{place} is not readable ({detail}); write the plan with `wheelsched import ... --json`") from error
    return planned
