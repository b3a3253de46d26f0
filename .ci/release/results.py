"""The committed record of the release check, which has one JSON line for each part's last result."""

import json
from dataclasses import asdict, dataclass
from typing import Final

from release.part import OUTPUTS, RESULTS, ROOT, git

FOLDER: Final = ROOT / "build/release-check"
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
    results = [Result(**json.loads(line)) for line in (ROOT / RESULTS).read_text().splitlines()]
    return {result.part: result for result in results}


def current_commit() -> str:
    is_dirty = git("status", "--porcelain", "--untracked-files=no", "--", ".", *OUTPUTS)
    return git("rev-parse", "--short", "HEAD").strip() + "-dirty" * bool(is_dirty)


def reason_to_run(last: Result | None, inputs: dict[str, str]) -> str:
    """Return why a part must run, or an empty string if its last result still holds."""
    if last is None:
        return "it has no result yet"
    if last.outcome != PASSED:
        return f"it {last}"
    changed = [kind for kind, value in inputs.items() if last.inputs.get(kind) != value]
    return f"its {' and '.join(changed)} changed since it {last}" if changed else ""


def store(result: Result, names: list[str]) -> None:
    """Replace a part's result in one step, and drop the results of parts that are no longer among `names`."""
    last, unfinished = last_results() | {result.part: result}, FOLDER / "results.new"
    unfinished.write_text("".join(last[name].to_line() for name in names if name in last))
    unfinished.replace(ROOT / RESULTS)


def commit(result: Result) -> None:
    """Commit the record, and no other change."""
    git("commit", "--quiet", "--allow-empty", "--message", f"release check: {result.part} {result.outcome}", "--only", "--", RESULTS)
