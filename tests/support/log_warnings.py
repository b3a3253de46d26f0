"""Finds the warnings that a healthy run of a demo or an example must not raise."""

from __future__ import annotations

import re
from pathlib import Path

# These rightly report a machine that is too busy, which a test cannot rule out.
OVERLOAD = (
    "claim_failed",
    "claim_withdrawn",
    "disk_slow",
    "event_loop_blocked",
    "heartbeat_failed",
    "lease_lost",
    "node_cut_off",
    "node_degraded",
    "node_stale",
    "outcome_refused",
    "peers_slow",
    "transfer_failed",
)
# The formats of structlog, of `logging` and Celery, of `warnings`, and of the command line.
_WARNING = re.compile(
    r'\[(warning|error|critical) *\]|"level": ?"(warning|error|critical)"|\b(WARNING|ERROR|CRITICAL)\b|Warning: |^warning: '
)


def warnings_in(text: str, *expected: str) -> list[str]:
    """Return the warnings and errors in a log, except those of overload and those that contain one of `expected`."""
    return [line for line in text.splitlines() if _WARNING.search(line) and not any(words in line for words in (*OVERLOAD, *expected))]


def warnings_of_demo(output_dir: Path, *expected: str) -> list[str]:
    """Return the unexpected warnings of all processes of a demo that ran with `--keep`."""
    logs = [path.read_text() for path in output_dir.glob("run-*/*.log")]
    assert len(logs) >= 2
    return warnings_in("\n".join(logs), *expected)
