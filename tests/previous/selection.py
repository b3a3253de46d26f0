"""Finds the tests of a release that use only what it offered to users: the SDKs, the command line and HTTP."""

import ast
import functools
import re
import textwrap
from contextlib import suppress
from pathlib import Path

from tests.public.record import snapshots

PUBLIC_NAMES = {f"wheelsched.{name}" for snapshot in snapshots().values() for name in snapshot["names"]}
PUBLIC = PUBLIC_NAMES | {name.rpartition(".")[0] for name in PUBLIC_NAMES} | {"wheelsched", "wheelsched.cli.main"}
PUBLIC |= {"wheelsched.core.tokens.new_token", "wheelsched.core.instants.format_instant"}  # Tests only make their input with these.
PUBLIC_PACKAGES = ("wheelsched.django.", "wheelsched.outbox.psycopg", "wheelsched.outbox.sqlalchemy", "wheelsched.testing.plugin")
# These simulate or inspect a node's insides, look at the console's markup, or test the repository itself.
INTERNAL_MODULES = re.compile(
    r"wheelsched\b|benchmarks|codegen|tests\.(sim|drill|formats\.(?!story)|support\.(builders|scheduling|operations))"
    r"|tests\.harness\.(releases|console_scenes|cluster\b|checks|socket_cluster|virtual_(?!loop)|replica|world)"
)
# A test node's way in to its components.
INTERNAL_ATTRIBUTES = re.compile(r"_[a-z]\w*|direct|dispatcher|replicas|store|propose")


class Module:
    """A file's top-level statements, with one import statement for each imported name."""

    def __init__(self, path: Path):
        self.statements = [part for statement in ast.parse(path.read_text()).body for part in _split_import(statement)]
        self._definitions = {}
        for statement in self.statements:
            for name in _defined_by(statement):
                self._definitions.setdefault(name, []).append(statement)

    @property
    def tests(self):
        return [name for name in self._definitions if name.startswith(("test_", "Test")) and not imports_of(self._definitions[name][0])]

    def needed_by(self, *roots):
        """Return the statements or names in `roots`, and all the statements that those refer to. An argument may name a fixture."""
        found, pending = [], list(roots)
        while pending:
            each = pending.pop()
            if isinstance(each, str):
                pending += self._definitions.get(each, ())
            elif each not in found:
                found.append(each)
                pending += _names_in(each)
        return found

    def needed_by_test(self, name):
        return self.needed_by(name, "pytestmark", *self._automatic_fixtures)

    @functools.cached_property
    def _automatic_fixtures(self):
        return [each.name for each in self.statements if "autouse" in "".join(map(ast.dump, getattr(each, "decorator_list", ())))]


read_module = functools.cache(Module)


class Selection:
    """Judges the test files of the release in `tree`."""

    def __init__(self, tree: Path):
        self._tree, self._verdicts = tree, {}

    def are_public(self, statements):
        for statement in statements:
            if statement not in self._verdicts:
                self._verdicts[statement] = not self._has_internal_part(statement)
        return all(self._verdicts[statement] for statement in statements)

    def public_source(self, path):
        """Return a test file without the tests and helpers that use internal code. All other lines keep their text and their numbers."""
        module, lines = read_module(path), path.read_text().split("\n")
        kept, tests = [""] * len(lines), module.tests
        for statement in module.statements:
            name = getattr(statement, "name", None)
            if self.are_public(module.needed_by_test(name) if name in tests else module.needed_by(statement)):
                first = min(node.lineno for node in (statement, *getattr(statement, "decorator_list", ()))) - 1
                if imports_of(statement):
                    kept[first] += ast.unparse(statement) + ";"
                else:
                    kept[first : statement.end_lineno] = lines[first : statement.end_lineno]
        return "\n".join(kept)

    def _has_internal_part(self, tree):
        return any(map(self._is_internal, ast.walk(tree)))

    def _is_internal(self, node):
        if isinstance(node, ast.Attribute):
            return getattr(node.value, "id", "") not in ("self", "os") and bool(INTERNAL_ATTRIBUTES.fullmatch(node.attr))
        if isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "setattr":
            return any(str(getattr(argument, "value", "")).startswith(("wheelsched.", "_")) for argument in node.args[:2])
        if isinstance(node, ast.JoinedStr):
            node = ast.Constant("".join(part.value if isinstance(part, ast.Constant) else "None" for part in node.values))
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and "\n" in node.value:
            with suppress(SyntaxError, ValueError):  # The text may be a program that the test runs.
                return self._has_internal_part(ast.parse(textwrap.dedent(node.value)))
        return any(map(self._is_internal_import, imports_of(node)))

    def _is_internal_import(self, dotted):
        module, _, name = dotted.rpartition(".")
        path = self._tree / f"{module.replace('.', '/')}.py"
        if path.name.startswith("test_") and path.exists():
            return not self.are_public(read_module(path).needed_by(name))
        return dotted not in PUBLIC and not dotted.startswith(PUBLIC_PACKAGES) and bool(INTERNAL_MODULES.match(dotted))


@functools.cache
def _names_in(statement):
    nodes = list(ast.walk(statement))
    calls = [node for node in nodes if isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "usefixtures"]
    names = {getattr(node, "id", None) or node.arg for node in nodes if isinstance(node, ast.Name | ast.arg)}
    return names | {argument.value for call in calls for argument in call.args}


def imports_of(node):
    prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
    return [prefix + alias.name for alias in node.names] if isinstance(node, ast.Import | ast.ImportFrom) else []


def _split_import(statement):
    if not isinstance(statement, ast.ImportFrom):
        return [statement]
    return [ast.copy_location(ast.ImportFrom(statement.module, [alias], statement.level), statement) for alias in statement.names]


def _defined_by(statement):
    if imports_of(statement):
        return [alias.asname or alias.name.partition(".")[0] for alias in statement.names]
    if hasattr(statement, "name"):
        return [statement.name]
    return [node.id for node in ast.walk(statement) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)]
