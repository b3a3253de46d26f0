"""The record of the release check's results, with one JSON line for each run of a part.

A run appends to a file under `build/`. `make release-record` copies each part's last result into a file that is committed with the
release, so that a fresh clone knows it too.
"""

import json
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from release.part import RELEASED_RESULTS, ROOT

FOLDER: Final = ROOT / "build/release-check"
LOCAL_RESULTS: Final = FOLDER / "results.jsonl"
PASSED: Final = "passed"
INTERRUPTED: Final = "was interrupted"


@dataclass(frozen=True)
class Result:
    part: str
    outcome: str  # "passed", "failed", "timed out" or "was interrupted"
    commit: str  # ends with "-dirty" if there were uncommitted changes
    ended_at: str
    seconds: int
    inputs: dict[str, str]

    def __str__(self) -> str:
        return f"{self.outcome} at {self.commit} on {self.ended_at[:10]}, in {self.seconds} s"

    def to_line(self) -> str:
        return json.dumps(asdict(self)) + "\n"


def last_results() -> dict[str, Result]:
    results = _read(ROOT / RELEASED_RESULTS) + _read(LOCAL_RESULTS)
    return {result.part: result for result in sorted(results, key=lambda result: result.ended_at)}


def reason_to_run(last: Result | None, inputs: dict[str, str]) -> str:
    """Return why a part must run, or an empty string if its last result still holds."""
    if last is None:
        return "it has no result yet"
    if last.outcome != PASSED:
        return f"it {last}"
    changed = [kind for kind, value in inputs.items() if last.inputs.get(kind) != value]
    return f"its {' and '.join(changed)} changed since it {last}" if changed else ""


def append(result: Result) -> None:
    is_torn = LOCAL_RESULTS.exists() and LOCAL_RESULTS.read_bytes()[-1:] not in (b"", b"\n")
    with LOCAL_RESULTS.open("a") as file:
        file.write("\n" * is_torn + result.to_line())


def save_for_release(names: list[str]) -> None:
    last = last_results()
    (ROOT / RELEASED_RESULTS).write_text("".join(last[name].to_line() for name in names if name in last))


def _read(path: Path) -> list[Result]:
    results = []
    for line in path.read_text(errors="replace").splitlines() if path.exists() else []:
        with suppress(ValueError, TypeError):  # A crash or a full disk may have cut the line short.
            results.append(Result(**json.loads(line)))
    return results
