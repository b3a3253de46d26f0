"""A file means the same, however an editor or a shell saved it."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.input_kinds import KINDS, Kind

pytestmark = pytest.mark.slow

Save = Callable[[str, str | None], bytes]


def commented(text: str, comment: str | None) -> str:
    return text if comment is None else "".join(f"{comment} tägliche Sicherung, 毎日 🌙\n{line}" for line in text.splitlines(keepends=True))


VARIANTS: dict[str, Save] = {
    "crlf": lambda text, _: text.replace("\n", "\r\n").encode(),
    "cr": lambda text, _: text.replace("\n", "\r").encode(),
    "utf-8-bom": lambda text, _: text.encode("utf-8-sig"),
    "utf-16-le": lambda text, _: f"\ufeff{text}".replace("\n", "\r\n").encode("utf-16-le"),
    "utf-16-be": lambda text, _: f"\ufeff{text}".encode("utf-16-be"),
    "trailing-spaces": lambda text, _: text.replace("\n", "  \n").encode(),
    "trailing-tabs": lambda text, _: text.replace("\n", "\t\n").encode(),
    "blank-lines": lambda text, _: ("\n" + text.replace("\n", "\n\n  \n")).encode(),
    "no-final-newline": lambda text, _: text.rstrip("\n").encode(),
    "comments": lambda text, comment: commented(text, comment).encode(),
    "latin-1-comment": lambda text, comment: (f"{comment} tägliche\n".encode("latin-1") if comment else b"") + text.encode(),
    "all-at-once": lambda text, comment: ("\n" + commented(text, comment)).replace("\n", " \r\n\r\n").encode("utf-8-sig"),
}


@pytest.mark.parametrize("variant", VARIANTS)
@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.name)
def test_a_file_means_the_same_however_it_was_saved(kind: Kind, variant: str, tmp_path: Path) -> None:
    file = tmp_path / "input"
    file.write_bytes(kind.sample.encode())
    clean = kind.read(file)
    assert kind.summary(clean) == kind.expected
    file.write_bytes(VARIANTS[variant](kind.sample, kind.comment))
    assert kind.read(file) == clean
