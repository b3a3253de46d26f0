"""The committed record of the release check, which has one JSON line for each part's last result."""

import json
import re
import subprocess
from dataclasses import asdict, dataclass
from typing import Final

from release.part import ROOT, Part

RESULTS: Final = ".ci/release/results.jsonl"
FOLDER: Final = ROOT / "build/release-check"
PASSED: Final = "passed"
INTERRUPTED: Final = "was interrupted"
# A pass holds for the whole release, except that a change to this code repeats the parts that protect data.
DATA_CODE: Final = ("native", *(f"wheelsched/{name}" for name in ("raft", "engine", "model", "store", "cluster", "services/backup")))


@dataclass(frozen=True)
class Result:
    part: str
    outcome: str  # "passed", "failed", "timed out" or "was interrupted"
    version: str
    commit: str  # ends with "-dirty" if there were uncommitted changes
    ended_at: str
    seconds: int

    def __str__(self) -> str:
        return f"{self.outcome} at {self.commit} on {self.ended_at[:10]}, in {self.seconds} s"

    def to_line(self) -> str:
        return json.dumps(asdict(self)) + "\n"


def git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout


def last_results() -> dict[str, Result]:
    results = [Result(**json.loads(line)) for line in (ROOT / RESULTS).read_text().splitlines()]
    return {result.part: result for result in results}


def current_version() -> str:
    (version,) = re.findall(r'^__version__.*"(.+)"', (ROOT / "wheelsched/__init__.py").read_text(), re.MULTILINE)
    return version


def current_commit() -> str:
    is_dirty = git("status", "--porcelain", "--untracked-files=no", "--", ".", f":!{RESULTS}")
    return git("rev-parse", "--short", "HEAD").strip() + "-dirty" * bool(is_dirty)


def reason_to_run(part: Part, last: Result | None) -> str:
    """Return why a part must run, or an empty string if its last result still holds."""
    if last is None or last.version != current_version():
        return f"it has no result for {current_version()} yet"
    if last.outcome != PASSED:
        return f"it {last}"
    if not part.protects_data:
        return ""
    try:
        changed = git("diff", "--name-only", last.commit.removesuffix("-dirty"), "--", *DATA_CODE).splitlines()
    except subprocess.CalledProcessError:
        return f"it {last}, and this checkout lacks that commit"
    return f"{changed[0]} has changed since it {last}" if changed else ""


def store(result: Result, names: list[str]) -> None:
    """Replace a part's result in one step, and drop the results of parts that are no longer among `names`."""
    last, unfinished = last_results() | {result.part: result}, FOLDER / "results.new"
    unfinished.write_text("".join(last[name].to_line() for name in names if name in last))
    unfinished.replace(ROOT / RESULTS)


def commit(result: Result) -> None:
    """Commit the record, and no other change."""
    git("commit", "--quiet", "--allow-empty", "--message", f"release check: {result.part} {result.outcome}", "--only", "--", RESULTS)
