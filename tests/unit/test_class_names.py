"""One word, one meaning (docs/architecture.md): classes of two packages have one name only where one stands outside."""

from __future__ import annotations

import ast
from collections import defaultdict
from pathlib import Path
from typing import Final

PACKAGE: Final = Path(__file__).resolve().parents[2] / "wheelsched"

# What travels over HTTP has the name of what it shows, and the SDK calls it the same.
# The integrations use the names that their users and Django expect.
OUTSIDE: Final = frozenset({"contract", "client", "worker", "outbox", "django"})


def test_no_two_packages_have_a_class_of_one_name() -> None:
    packages: dict[str, set[str]] = defaultdict(set)
    for path in PACKAGE.rglob("*.py"):
        package = path.relative_to(PACKAGE).parts[0]
        for node in ast.parse(path.read_text(encoding="utf-8")).body:
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_") and package not in OUTSIDE:
                packages[node.name].add(package)
    shared = {name: sorted(users) for name, users in packages.items() if len(users) > 1}
    assert not shared
