"""The catalogue, `docs/reference/errors.md`, has what the code can answer and warn of, and nothing else."""

from __future__ import annotations

import re
from pathlib import Path

from wheelsched.core.errors import BY_CODE, WheelschedError

ROOT = Path(__file__).resolve().parents[2]
CODES, _, EVENTS = (ROOT / "docs/reference/errors.md").read_text(encoding="utf-8").partition("\n## Log events\n")


def test_every_error_code_has_its_section() -> None:
    told = dict(re.findall(r"^### (\S+)\n\n\*\*(\d+)", CODES, re.MULTILINE))
    assert told == {error.code: str(error.status) for error in (WheelschedError, *BY_CODE.values())}


def test_every_warning_has_its_row() -> None:
    source = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "wheelsched").rglob("*.py"))
    logged = set(re.findall(r'log\.(?:warning|error|exception)\(\s*"(\w+)"', source))
    told = {event for cell in re.findall(r"^\| (`[^|]*)", EVENTS, re.MULTILINE) for event in re.findall(r"\w+", cell)}
    assert not logged - told
    assert not {event for event in told if f'"{event}"' not in source}
