"""Prints what a drill did and found."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from tests.drill.audit import RULES, Evidence, Finding, repeats_by_cause, was_overloaded
from tests.drill.record import Event

HISTORY_LINES_MAX: Final = 40


def table(evidence: Evidence, findings: Mapping[int, list[Finding]]) -> Iterator[str]:
    """Yield the lines of the final table."""
    missed = Counter(event.name for event in evidence.of_kind["missed"])
    actions = Counter(event.name for event in evidence.of_kind["action"])
    yield from _section(
        "actions", {name + (f" ({missed[name]} missed)" if missed[name] else ""): count for name, count in sorted(actions.items())}
    )
    queues = Counter(runs[0].started.queue for runs in evidence.runs.values())
    yield from _section("jobs that ran", dict(sorted(queues.items())))
    charges = [cents for service, _, cents in evidence.books if service == "charges"]
    totals = {
        "charges": len(charges),
        "cents charged": sum(charges),
        "cancellations": len(evidence.of_kind["cancelled"]),
        "dead letters": len(evidence.of_kind["dead"]),
        "job logs read": len(evidence.of_kind["log"]),
        "processes that exited by themselves": len(evidence.of_kind["exited"]),
        "healthy phases that a busy machine spoiled": int(was_overloaded(evidence)),
    }
    yield from _section("totals", totals, has_sum=False)
    yield from _section("repeated runs, by cause", dict(repeats_by_cause(evidence).most_common()))
    rows = {f"{number}. {RULES[number - 1].__name__.replace('_', ' ')}": len(found) for number, found in findings.items()}
    yield from _section("violations, by rule", rows)


def _section(title: str, rows: Mapping[str, int], *, has_sum: bool = True) -> Iterator[str]:
    yield f"{title:<66}{f'{sum(rows.values()):,}' if has_sum else '':>10}".rstrip()
    yield from (f"  {name:<64}{count:>10,}" for name, count in rows.items())


def failure(evidence: Evidence, findings: Mapping[int, list[Finding]]) -> Iterator[str]:
    """Yield the actions in order, and for each kind of violation the history of the first job that it affects."""
    began_at = evidence.of_kind["ready"][0].at
    yield "The actions, in seconds from the start:"
    yield from (f"  {event.at - began_at:8.2f}  {event.name}" for event in evidence.of_kind["action"])
    for number, found in findings.items():
        by_problem: dict[str, list[Finding]] = defaultdict(list)
        for finding in found:
            by_problem[finding.problem].append(finding)
        for problem, (first, *others) in by_problem.items():
            yield f"\nRule {number}: {problem}: {first.subject} {first.detail}".rstrip() + (f" (and {len(others)} more)" if others else "")
            yield from _history(_events_of(evidence, first.subject), began_at)
    yield ""


def _events_of(evidence: Evidence, subject: str) -> list[Event]:
    """Return the events of a job, or of a reference and the jobs that have worked on it."""
    named = [event for events in evidence.of_kind.values() for event in events if event.reference == subject]
    jobs = {subject} | {event.job for event in named if event.job}
    events = {event.index: event for event in (*named, *(event for job in jobs for event in evidence.of_job[job]))}
    return [event for _, event in sorted(events.items()) if event.kind != "expected" or subject in (event.reference, event.job)]


def _history(events: list[Event], began_at: float) -> Iterable[str]:
    hidden = ("kind", "at", "index", "due_at", "is_fenced", "pid", "key")
    lines = [
        f"  {event.at - began_at:8.2f}  {event.kind:<12} "
        + " ".join(f"{name}={value!r:.160}" for name, value in event.items() if name not in hidden and value is not None)
        for event in events
    ]
    if len(lines) > HISTORY_LINES_MAX:
        lines[HISTORY_LINES_MAX // 2 : -HISTORY_LINES_MAX // 2] = [f"  ({len(lines) - HISTORY_LINES_MAX} more events)"]
    return lines
