"""What a part of the release check declares."""

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
VENV: Final = os.environ.get("VENV", ".venv")


@dataclass(frozen=True)
class Part:
    """One entry of `parts.py`.

    Attributes:
        command: A Bash command. It runs at the top of the tree, and `$VENV` names its virtual environment.
        protects_data: It checks that no job or stored data is lost. Such parts start first, and run again after a change to `DATA_CODE`.
        alone: It needs the machine to itself, because the product's own time limits would fail it on a busy one.
        uses: Names for what it overwrites or locks outside its temporary folders. Two parts that share a name never run at once.
        prepare: A command that installs what it needs. These commands run in turn, before any part starts.
        packages: The Debian packages that it needs besides those of `.ci/install-tools`. The weekly workflow installs them.
        by_default: If False, it runs only when it is named.
    """

    name: str
    summary: str
    command: str
    protects_data: bool = False
    alone: bool = False
    uses: tuple[str, ...] = ()
    prepare: str = ""
    packages: str = ""
    by_default: bool = True

    def can_run_beside(self, other: "Part") -> bool:
        return not (self.alone or other.alone or set(self.uses) & set(other.uses))
