"""Decides which of the repository's source files make up the SDK: its own modules, and whatever they import from the shared packages."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

OWN = (
    "__init__",
    "__main__",
    "celery",
    "client",
    "django",
    "leasing",
    "logformat",
    "outbox",
    "testing/__init__",
    "testing/perform",
    "testing/threads",
    "testing/transactions",
    "tracing",
    "webhooks",
    "worker",
)
SHARED = ("core", "schemas")


def sdk_files(root: Path) -> list[Path]:
    """Return the SDK's files. `root` is the folder that contains the package `wheelsched`."""
    package = root / "wheelsched"
    pending = [file for name in OWN for file in (*package.glob(f"{name}.py"), *package.glob(f"{name}/**/*.py"))]
    found = {package / "py.typed"}
    while pending:
        if (file := pending.pop()) in found:
            continue
        found.add(file)
        for imported in filter(None, (file_of(root, name) for name in imports_of(file))):
            if imported.parent.name in SHARED:
                pending += (imported, imported.with_name("__init__.py"))
    return sorted(found)


def imports_of(file: Path) -> Iterator[str]:
    """Yield every name that `file` imports, also inside functions. `from a import b` gives both `a` and `a.b`."""
    for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def file_of(root: Path, name: str) -> Path | None:
    """Return the file of the wheelsched module `name`, or None if `name` is anything else."""
    if name.partition(".")[0] != "wheelsched":
        return None
    path = root.joinpath(*name.split("."))
    # The comparison of names keeps a class from matching a module on a file system that ignores case.
    return next((file for file in (path.with_suffix(".py"), path / "__init__.py") if name.islower() and file.is_file()), None)
