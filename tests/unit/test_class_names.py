"""A class name has one meaning: no two packages of the server define classes with the same name."""

from __future__ import annotations

import ast
from collections import defaultdict
from pathlib import Path
from typing import Final

import pytest

PACKAGE: Final = Path(__file__).resolve().parents[2] / "wheelsched"

# An HTTP schema may share the name of the row that it shows, and the SDK uses that name too.
# The integrations use the names that their users and Django expect.
EXEMPT: Final = ("core/schemas/", "celery/", "client/", "worker/", "outbox/", "django/")


@pytest.mark.slow
def test_no_two_packages_have_a_class_of_one_name() -> None:
    packages: dict[str, set[str]] = defaultdict(set)
    for path in PACKAGE.rglob("*.py"):
        package = path.parent.relative_to(PACKAGE).as_posix() + "/"
        for node in ast.parse(path.read_text(encoding="utf-8")).body:
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_") and not package.startswith(EXEMPT):
                packages[node.name].add(package)
    shared = {name: sorted(users) for name, users in packages.items() if len(users) > 1}
    assert not shared
