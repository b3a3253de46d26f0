"""Writes the manual's table of a job's transitions from the moves that the state machine allows."""

from __future__ import annotations

from collections import defaultdict

from codegen.regions import GeneratedFiles, markdown_file, markdown_table
from wheelsched.model.states import MOVES


def files() -> GeneratedFiles:
    causes = defaultdict(list)
    for before, cause, after in MOVES:
        causes[before.name, after.name].append(f"`{cause}`")
    rows = [[*statuses, ", ".join(names)] for statuses, names in causes.items()]
    yield markdown_file("docs/reference/job-states.md", {"moves": markdown_table(["from", "to", "causes"], rows)})
