"""Writes a check's news as JSON, as lines for a terminal, and as a message of limited size."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from wheelsched.cli.check.findings import FailureDetails, FailureKey, FailureTally, ProblemKey
from wheelsched.cli.check.news import CheckNews
from wheelsched.cli.check.safe_text import clean, inert
from wheelsched.core.instants import format_instant

MESSAGE_ENTRIES_MAX: Final = 20
_FOOTER_BYTES: Final = 105
_BREAK_BYTES: Final = 4  # Apprise writes CRLF, and a blank line may follow.
_OUTCOMES: Final = {"dead": "failed", "skipped": "never ran", "overlap": "never ran, because an earlier run had not finished"}

_Entry = tuple[list[str], list[str], list[str]]  # the lines of the headline, the details and the log


class CheckReport:
    """A report whose text has been cleaned. `document` is its JSON, from which the other forms derive."""

    def __init__(self, news: CheckNews, details: Mapping[FailureKey, FailureDetails], secrets: Sequence[str]) -> None:
        self._secrets = secrets
        self.document = {
            "problems": [self._problem(key) | {"detail": self._clean(detail)} for key, detail in news.problems.items()],
            "failures": [self._failure(key, tally, details[key]) for key, tally in news.failures.items()],
            "cleared": [self._problem(key) | {"was_reported": key not in news.undelivered} for key in news.cleared],
        }

    @property
    def title(self) -> str:
        """The subject of a mail. It has no user's text."""
        failures = self.document["failures"]
        counts = {
            "failed job": sum(each["count"] for each in failures if each["kind"] == "dead"),
            "skipped job": sum(each["count"] for each in failures if each["kind"] != "dead"),
            "problem": len(self.document["problems"]),
            "cleared problem": len(self.document["cleared"]),
        }
        return "wheelsched: " + ", ".join(_counted(count, noun) for noun, count in counts.items() if count)

    def lines(self) -> list[str]:
        lines = [line for headline, details, log in self._entries() for line in ("", *headline, *details, *log)]
        return [self.title, *lines] if lines else []

    def message(self, bytes_max: int) -> str:
        """Return a body that fits. Headlines get room first, then details, and then logs, from their last line backwards."""
        entries = list(self._entries())
        room = bytes_max - _FOOTER_BYTES

        def take(lines: Sequence[str]) -> list[str]:
            nonlocal room
            taken = []
            for line in map(inert, lines):
                if (size := len(line.encode()) + _BREAK_BYTES) > room:
                    break
                room -= size
                taken.append(line)
            return taken

        shown = [[headline] for headline in take([entry[0][0] for entry in entries[:MESSAGE_ENTRIES_MAX]])]
        for lines, (_, details, _) in zip(shown, entries, strict=False):
            lines += take(details)
        for lines, (_, _, log) in zip(shown, entries, strict=False):
            lines += take(log[::-1])[::-1]
        cut_lines = sum(len(part) for entry in entries[: len(shown)] for part in entry) - sum(map(len, shown))
        omitted = [_counted(count, noun) for noun, count in (("item", len(entries) - len(shown)), ("line", cut_lines)) if count]
        if omitted:
            shown.append([f"Left out: {' and '.join(omitted)}. To see them, run wheelsched check --since 1d"])
        return "\n\n".join(map("\n".join, shown))

    def _entries(self) -> Iterator[_Entry]:
        for problem in self.document["problems"]:
            yield [f"Problem {problem['code']}{_place(problem)}: {problem['detail']}"], [], []
        for group in self.document["failures"]:
            work = f" of {group['work']}" if group["work"] else ""
            headline = f"{_counted(group['count'], 'job')}{work}{_place(group)} {_OUTCOMES[group['kind']]}"
            times = " to ".join(dict.fromkeys(f"{group[name][:19]}Z" for name in ("first_at", "last_at")))
            error_label = "error" if group["count"] == 1 else "latest error"
            fields = {"command": group["command"], error_label: group["error"], "when": times, "job": group["link"]}
            yield [headline], [f"  {name}: {text}" for name, text in fields.items() if text], [f"  | {line}" for line in group["log"]]
        for problem in self.document["cleared"]:
            subject = f" ({problem['subject']})" if problem["subject"] else ""
            notes = [] if problem["was_reported"] else ["  An earlier check found this problem, but could not deliver its report here."]
            yield [f"Cleared: {problem['code']}{_place(problem)}{subject}"], notes, []

    def _problem(self, key: ProblemKey) -> dict[str, Any]:
        return {"code": key.code, "tenant": key.tenant or None, "queue": key.queue or None, "subject": self._clean(key.subject)}

    def _failure(self, key: FailureKey, tally: FailureTally, details: FailureDetails) -> dict[str, Any]:
        return {
            "kind": key.kind,
            "tenant": key.tenant,
            "queue": key.queue,
            "work": self._clean(key.work),
            "count": tally.jobs,
            "first_at": format_instant(tally.first_at_ms),
            "last_at": format_instant(tally.last_at_ms),
            "job_id": tally.job_id,
            "link": details.link,
            "error": self._clean(details.error),
            "command": self._clean(details.command),
            "log": [clean(line, self._secrets) for line in details.log],
        }

    def _clean(self, text: str) -> str | None:
        return clean(text, self._secrets) or None


def _place(item: Mapping[str, Any]) -> str:
    tenant, queue = item["tenant"], item["queue"]
    if not queue:
        return f" in tenant {tenant}" if tenant else ""
    return f" in queue {queue}" if tenant == "default" else f" in queue {tenant}/{queue}"


def _counted(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'s' * (count != 1)}"
