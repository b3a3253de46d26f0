"""Replaces the generated regions of a file that is otherwise written by hand.

A region lies between the comments `BEGIN GENERATED <name>` and `END GENERATED`, each on a line of its own.
"""

from __future__ import annotations

import re
import subprocess
import sys
import textwrap
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[1]

GeneratedFiles = Iterator[tuple[Path, str]]  # each file with the whole text that it should have


def with_regions(text: str, regions: Mapping[str, str], file: str) -> str:
    """Return the text with each named region replaced, and indented like its first comment. `file` names the text in errors."""
    for name, content in regions.items():
        pattern = rf"^( *)(?:#|<!--) BEGIN GENERATED {re.escape(name)}: .*\n((?s:.*?))^ *(?:#|<!--) END GENERATED"
        found = re.search(pattern, text, re.MULTILINE)
        if found is None or "BEGIN GENERATED" in found[2]:
            raise ValueError(f"{file} lacks the comments `BEGIN GENERATED {name}: ...` and `END GENERATED`; restore them")
        text = text[: found.start(2)] + textwrap.indent(content, found[1]) + text[found.end(2) :]
    return text


def markdown_file(file: str, regions: Mapping[str, str]) -> tuple[Path, str]:
    """Return a page's path, and its text with these regions."""
    padded = {name: f"\n{content}\n\n" for name, content in regions.items()}
    return ROOT / file, with_regions((ROOT / file).read_text(encoding="utf-8"), padded, file)


def markdown_table(header: list[str], rows: list[list[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, ["---"] * len(header), *rows))


def python_file(file: str, regions: Mapping[str, str], imports: Iterable[str] = ()) -> tuple[Path, str]:
    """Return a module's path, and its formatted text with these regions. Those of the `imports` that the module uses are added."""
    text = with_regions((ROOT / file).read_text(encoding="utf-8"), {name: f"{content}\n" for name, content in regions.items()}, file)
    future = "from __future__ import annotations\n"
    text = text.replace(future, future + "".join(f"{line}\n" for line in imports), 1)
    for command in (("check", "--fix-only", "--select", "I"), ("check", "--fix-only", "--select", "I,F401"), ("format",)):
        ruff = [sys.executable, "-m", "ruff", *command, "--quiet", "--stdin-filename", file]
        text = subprocess.run(ruff, input=text, stdout=subprocess.PIPE, encoding="utf-8", cwd=ROOT, check=True).stdout
    return ROOT / file, text
