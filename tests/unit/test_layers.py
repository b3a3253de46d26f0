"""The layers of docs/architecture.md: which package may import which, and what the pure packages must not use."""

from __future__ import annotations

import ast
import graphlib
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path

import pytest

import wheelsched

ROOT = Path(wheelsched.__file__).parent
ARCHITECTURE = ROOT.parent / "docs" / "architecture.md"

# The server, from the top down. A package imports only from the layers after its own.
LAYERS = ("cli", "api", "node", "services", "format0", "scheduler", "cluster", "store runtime cron", "engine raft", "model", "core")
# The same rule within a package. "." stands for the modules that lie directly in it.
SUBLAYERS = {
    "cli": ("check demo programs", "importing", "backups", "cluster processes schedules", "jobs", ".", "shared"),
    "api": (".", "handlers", "codec", "context console"),
    "services": ("backup diagnostics events rewind", ". blobs broadcasts callbacks tenants"),
    "scheduler": (
        "shares",
        "remote",
        ".",
        "upkeep reporting",
        "callbacks",
        "claims",
        "firing",
        "schedules parking",
        "timers running",
        "ready",
        "limits structures",
    ),
    "cluster": ("promotion", "membership", "routing", "replication transport"),
    "cron": ("importers", "."),
    "core": ("schemas", "."),
    "django": ("management migrations", "."),
    "worker": (".", "running", "execution", "tasks", "attempt", "payloads", "host"),
}
# Every folder of the worker may import these. `outcomes` cannot move because stored errors name it, and `handover` because a stopping
# worker imports it by name, possibly after an upgrade.
WORKER_SHARED = {"worker.outcomes", "worker.handover"}
# These folders only group the files of one feature. They have no layer of their own, so only the cycle check orders their imports.
FOLDERS = {("executor", "connections"), ("engine", "schedules"), ("engine", "rewind"), ("services", "jobs")}
SDK = ("client", "leasing", "worker", "celery", "django", "outbox")
# Leaves import nothing from wheelsched. Each is listed with the packages that may import it.
LEAVES = {
    "_native": {"cli", "api", "scheduler", "cluster", "runtime", "engine"},
    "logformat": {"runtime", "worker"},
    "tracing": {"celery", "cli", "api", "executor", "client", "worker"},
    "webhooks": {"executor"},
}
# The packages beside the server, and what each may import apart from leaves. Of the server, only `cli` may import them.
BESIDE = {
    "client": {"core"},
    "leasing": {"client", "core"},
    "celery": {"client", "core", "leasing"},
    "outbox": {"client", "core"},
    "worker": {"client", "core", "leasing", "outbox"},
    "django": {"client", "core", "outbox", "worker"},
    "commands": {"client", "core", "cron", "worker"},
    "executor": {"client", "core", "leasing", "runtime"},
}
# Only these packages may import the two converters, which are not needed to serve jobs.
RESTRICTED = {"cron.importers": {"cli", "commands"}, "format0": {"node", "services"}}
PURE = ("engine", "raft", "model", "scheduler.structures", "core.schemas", "cli.check.findings", "cli.check.news")

FORBIDDEN_MODULES = {"asyncio", "time", "random", "secrets", "uuid", "socket", "threading", "zoneinfo", "datetime", "pathlib"}
FORBIDDEN_CALLS = {"open", "hash", "id", "input", "print"}
FORBIDDEN_ATTRIBUTES = {("os", "urandom"), ("os", "open"), ("os", "getrandom"), ("time", "time")}

# These tests share the parsed source of every module.
pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("layers")]


def depths(layers: tuple[str, ...]) -> dict[str, int]:
    return {name: depth for depth, names in enumerate(layers) for name in names.split()}


DEPTH = depths(LAYERS)
# `testing` may import anything, and nothing imports it.
PACKAGES = sorted({*DEPTH, *BESIDE, *LEAVES, "testing"})
# Every source file, by its module name without "wheelsched.".
FILES = {
    ".".join(file.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): file
    for file in sorted(ROOT.rglob("*.py"))
    if file not in (ROOT / "__init__.py", ROOT / "__main__.py")
}


def is_within(module: str, package: str) -> bool:
    return f"{module}.".startswith(f"{package}.")


def modules_in(package: str) -> list[str]:
    return [module for module in FILES if is_within(module, package)]


@cache
def tree_of(module: str) -> ast.Module:
    return ast.parse(FILES[module].read_text(encoding="utf-8"))


@cache
def import_statements(module: str) -> list[ast.Import | ast.ImportFrom]:
    return [node for node in ast.walk(tree_of(module)) if isinstance(node, ast.Import | ast.ImportFrom)]


def names_imported(node: ast.AST) -> list[str]:
    match node:
        case ast.Import(names=names):
            return [alias.name for alias in names]
        case ast.ImportFrom(module=str(module), level=0, names=names):
            return [f"{module}.{alias.name}" for alias in names]
    return []


@cache
def imports_of(module: str) -> frozenset[str]:
    """Return the wheelsched modules that a module imports, also inside functions and for type checking."""
    found = set()
    for node in import_statements(module):
        for name in names_imported(node):
            if name.startswith("wheelsched."):
                name = name.removeprefix("wheelsched.")
                while name and name not in FILES:
                    name = name.rpartition(".")[0]
                found.add(name)
    return frozenset(found - {"", module})


def locate(module: str) -> tuple[str, str]:
    """Return the package of a module, and its subpackage or "."."""
    package, child, *_ = *module.split("."), ""
    is_subpackage = child and (ROOT / package / child / "__init__.py").exists() and (package, child) not in FOLDERS
    return package, child if is_subpackage else "."


def is_allowed(module: str, imported: str) -> bool:
    (package, subpackage), (other, other_subpackage) = locate(module), locate(imported)
    if package == "testing":
        return True
    if package == other:
        if subpackage == other_subpackage or imported in WORKER_SHARED:
            return True
        depth = depths(SUBLAYERS[package])
        return depth[subpackage] < depth[other_subpackage]
    if other in LEAVES:
        return package in LEAVES[other]
    if other == "testing" or package in LEAVES:
        return False
    if package in BESIDE:
        return other in BESIDE[package]
    if other in BESIDE:
        return package == "cli"
    return DEPTH[package] < DEPTH[other] and package in RESTRICTED.get(f"{other}.{other_subpackage}", {package})


def test_every_package_and_subpackage_has_a_layer() -> None:
    found = {locate(module) for module in FILES}
    assert {package for package, _ in found} == set(PACKAGES)
    listed = {(package, name) for package, layers in SUBLAYERS.items() for name in depths(layers) if name != "."}
    assert {(package, name) for package, name in found if name != "."} == listed


@pytest.mark.parametrize("package", PACKAGES)
def test_a_package_imports_only_from_lower_layers(package: str) -> None:
    pairs = [(module, imported) for module in modules_in(package) for imported in sorted(imports_of(module))]
    assert not [f"{module} imports {imported}" for module, imported in pairs if not is_allowed(module, imported)]


@pytest.mark.parametrize(
    ("module", "imported"),
    [
        ("engine.jobs", "scheduler.structures"),
        ("store.rocks", "runtime.clock"),
        ("api.app", "client"),
        ("worker", "engine"),
        ("worker.attempt.job", "worker.tasks.task"),
        ("worker.running.runner", "worker.app"),
        ("executor", "worker"),
        ("leasing", "worker"),
        ("node", "testing"),
        ("node", "cron.importers"),
        ("services.jobs", "_native"),
        ("tracing", "core.errors"),
        ("api.codec.cursors", "api.handlers.jobs"),
        ("cluster.replication.apply", "cluster.transport"),
        ("scheduler.structures.timing_wheel", "scheduler.timers.wheels"),
        ("scheduler.ready.queues", "scheduler.claims.broker"),
    ],
)
def test_the_import_check_rejects_an_import_against_the_layers(module: str, imported: str) -> None:
    assert not is_allowed(module, imported)


def find_cycle(graph: Mapping[str, frozenset[str]]) -> list[str]:
    """Return the modules of one cycle, each importing the next, or an empty list."""
    try:
        graphlib.TopologicalSorter({module: sorted(imported) for module, imported in graph.items()}).prepare()
    except graphlib.CycleError as error:
        return error.args[1][::-1]
    return []


@pytest.mark.parametrize("package", PACKAGES)
def test_a_package_has_no_import_cycle(package: str) -> None:
    """No module of a cycle can be understood without all the others, even if the import is only for annotations."""
    cycle = find_cycle({module: imports_of(module) for module in modules_in(package)})
    assert not cycle, " imports ".join(cycle)


def test_the_cycle_check_finds_an_indirect_cycle() -> None:
    assert set(find_cycle({"a": frozenset("b"), "b": frozenset("cd"), "c": frozenset("a")})) == {"a", "b", "c"}


def test_imports_are_absolute() -> None:
    assert not [module for module in FILES for node in import_statements(module) if isinstance(node, ast.ImportFrom) and node.level]


@pytest.mark.blocking_allowed
@pytest.mark.parametrize("package", SDK)
def test_importing_the_sdk_loads_no_server_package(package: str) -> None:
    code = f"import sys, wheelsched.{package}; print(*sys.modules)"
    output = subprocess.run([sys.executable, "-c", code], cwd=ROOT.parent, capture_output=True, text=True, check=True).stdout
    loaded = {name.split(".")[1] for name in output.split() if name.startswith("wheelsched.")}
    assert package in loaded
    assert loaded <= {*SDK, "core", "logformat", "tracing"}


@pytest.mark.parametrize("package", ["core", "cluster", "scheduler", "services"])
def test_a_package_that_is_used_in_parts_imports_nothing_in_its_init(package: str) -> None:
    """Otherwise the SDK or a short command would load the whole package along with the one module that it needs."""
    assert not imports_of(package)


@pytest.mark.parametrize("package", [*PURE, "leasing.lease", "leasing.report"])
def test_pure_packages_use_no_io_clock_or_randomness(package: str) -> None:
    assert modules_in(package)
    assert not [f"{module}:{line}: {what}" for module in modules_in(package) for line, what in impurities(tree_of(module))]


@pytest.mark.parametrize("package", PURE)
def test_pure_packages_import_only_pure_code(package: str) -> None:
    imported = {name for module in modules_in(package) for name in imports_of(module)}
    assert not [name for name in imported if not any(is_within(name, allowed) for allowed in (*PURE, "core", "_native"))]


def impurities(tree: ast.AST) -> Iterator[tuple[int, str]]:
    for node in ast.walk(tree):
        for name in names_imported(node):
            if name.split(".")[0] in FORBIDDEN_MODULES:
                yield node.lineno, f"imports {name}"  # type: ignore[attr-defined]
        match node:
            case ast.AsyncFunctionDef() | ast.Await() | ast.AsyncFor() | ast.AsyncWith():
                yield node.lineno, "waits"
            case ast.Call(func=ast.Name(id=name)) if name in FORBIDDEN_CALLS:
                yield node.lineno, f"calls {name}()"
            case ast.Attribute(value=ast.Name(id=module), attr=name) if (module, name) in FORBIDDEN_ATTRIBUTES:
                yield node.lineno, f"uses {module}.{name}"


@pytest.mark.parametrize(
    "code",
    [
        "import time",
        "from random import Random",
        "async def f(): pass",
        "open('x')",
        "import os\nos.urandom(8)",
        "hash('x')",
        "import asyncio.tasks",
    ],
)
def test_the_purity_check_finds_impure_code(code: str) -> None:
    assert list(impurities(ast.parse(code)))


@pytest.mark.parametrize("package", ["api", "worker"])
def test_no_folder_has_more_than_20_modules(package: str) -> None:
    sizes = {init.parent.name: len(list(init.parent.glob("*.py"))) - 1 for init in (ROOT / package).rglob("__init__.py")}
    assert max(sizes.values()) <= 20, sizes


def test_only_repository_wide_tests_lie_directly_in_the_unit_folder() -> None:
    names = {file.stem for file in Path(__file__).parent.glob("test_*.py") if not file.stem.startswith("test_docs_")}
    assert names == {
        "test_ci_parts",
        "test_class_names",
        "test_isolation",
        "test_layers",
        "test_lock_file",
        "test_make_setup",
        "test_release_check",
        "test_sdk_distribution",
        "test_skips",
    }


def test_no_handler_chooses_between_compiled_and_plain_code() -> None:
    """`api/codec/fast_path.py` makes that choice once."""
    mentions = re.compile(r"\b(_native|NATIVE|BATCHES)\b")
    assert not [module for module in modules_in("api.handlers") if mentions.search(FILES[module].read_text(encoding="utf-8"))]


@pytest.mark.parametrize(
    "attribute", ["ask", "line_of", "purging", "commands_max", "calling", "executor_restarts", "before_entries", "remote", "on_burst"]
)
def test_a_collaborator_is_not_assigned_from_outside_its_class(attribute: str) -> None:
    """Components get their collaborators through the constructor, so that none of them can be used half built."""
    assert not [
        f"{module}:{node.lineno}"
        for module in FILES
        if f".{attribute}" in FILES[module].read_text(encoding="utf-8")
        for node in ast.walk(tree_of(module))
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and node.attr == attribute
        if ast.unparse(node.value) not in ("self", "node.metrics")  # any component may count in the metrics
    ]


def test_the_architecture_page_shows_these_layers() -> None:
    rows = re.findall(r"^\| (\d+) \| `(\w+)` \|", ARCHITECTURE.read_text(encoding="utf-8"), re.MULTILINE)
    assert {name: len(LAYERS) - int(layer) for layer, name in rows} == DEPTH
    assert not [name for name in PACKAGES if f"`{name}`" not in ARCHITECTURE.read_text(encoding="utf-8")]


def test_every_function_on_the_call_paths_of_the_code_tour_exists() -> None:
    section = (ROOT.parent / "docs/contributing/code-tour.md").read_text(encoding="utf-8").split("## Call paths")[1].split("\n## ")[0]
    named = re.findall(r"`(\w+)\.(?!py`)(\w+)`", section)
    defined = {
        (owner.name if isinstance(owner, ast.ClassDef) else file.stem, node.name)
        for module, file in FILES.items()
        for owner in (tree_of(module), *tree_of(module).body)
        if isinstance(owner, ast.Module | ast.ClassDef)
        for node in owner.body
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    }
    assert named
    assert not set(named) - defined
