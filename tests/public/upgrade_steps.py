"""Find the breaks that the changelog allows. `docs/contributing/releasing.md` describes the convention."""

import re
from pathlib import Path

CHANGELOG = Path(__file__).resolve().parents[2] / "CHANGELOG.md"
UNRELEASED = "This version is not released yet."
REMEDY = 'Restore each one, or give its name in backticks under "### Upgrade steps" in the unreleased section of CHANGELOG.md:'


def has_upgrade_step(name, changelog=None, *, even_if_released=False):
    """Return whether a code span in the unreleased version's upgrade steps is `name`, or ends with it after a dot or a space.

    A release's own commit has no unreleased version. A test that still compares it with the release before sets `even_if_released`.
    """
    section = (changelog or CHANGELOG.read_text(encoding="utf-8")).split("\n## ")[1]
    steps = section.partition("\n### Upgrade steps\n")[2].partition("\n### ")[0] if even_if_released or UNRELEASED in section else ""
    spans = re.findall(r"`([^`]+)`", re.sub(r"(?s)```.*?```", "", steps))
    return any(span == name or span.endswith((f".{name}", f" {name}")) for span in spans)


def without_upgrade_step(breaks, changelog=None):
    """Return the breaks that the changelog does not allow. The text of a break has its name in backticks."""
    return [text for text in breaks if not has_upgrade_step(text.split("`")[1], changelog)]
