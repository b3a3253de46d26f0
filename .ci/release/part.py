"""What a part of the release check declares, and the digests that show whether its inputs have changed."""

import ast
import functools
import hashlib
import os
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
VENV: Final = os.environ.get("VENV", ".venv")
RESULTS: Final = ".ci/release/results.jsonl"
# Every part depends on these: the pinned packages, the build, and the code that starts the part.
COMMON_INPUTS: Final = ("pyproject.toml", "requirements.lock", "setup.py", "native", ".ci/release-check", ".ci/release/part.py")
# A run may write to these. The patterns match only at the top of the tree, where a user would redirect the output.
OUTPUTS: Final = (f":!{RESULTS}", ":(exclude,glob)*.log", ":(exclude,glob)*.out")
# The changelog gets its date after the check. CI runs every test that reads it.
NEVER_INPUTS: Final = (*OUTPUTS, ":!CHANGELOG.md")
# The whole tree. A part's own entry counts separately, so editing one entry does not affect the other parts.
# Only the part `unit` checks the measured figures, so they can be brought up to date without repeating the others.
WHOLE_TREE: Final = (".", ":!.ci/release/parts.py", ":!docs/operate/performance.md", ":!docs/operate/sizing.md")
TEST_MODULE: Final = re.compile(r"tests/(?:.*/)?((?:test|check)_\w+)\.py")
# These environment variables change what a test does, such as its size or whether it may be skipped.
SETTINGS: Final = re.compile(
    r"(WHEELSCHED|E2E|PYTEST|HYPOTHESIS)_\w+|\w+_(ROUNDS|SEEDS|STORIES)|CI|ARGS|ROUNDS|FAULTS|NODES|SEED|CFLAGS|PYTHONPATH|TEST_STORE_URL"
)


@dataclass(frozen=True)
class Part:
    """One entry of `parts.py`.

    Attributes:
        command: A Bash command. It runs at the top of the tree, and `$VENV` names its virtual environment.
        inputs: Git pathspecs for the files that it depends on. A Python file named here brings the test modules that it imports.
        tests: Bash patterns for the test modules that it runs, or their folders. Other test modules are no inputs unless one is imported.
        protects_data: It checks that no job or stored data is lost. Such parts start before all others.
        alone: It needs the machine to itself, because the product's own time limits would fail it on a busy one.
        uses: Names for what it overwrites or locks outside its temporary folders. Two parts that share a name never run at once.
        prepare: A command that installs what it needs. These commands run in turn, before any part starts.
        packages: The Debian packages that it needs besides those of `.ci/install-tools`. The weekly workflow installs them.
        by_default: If False, it runs only when it is named.
    """

    name: str
    summary: str
    command: str
    inputs: tuple[str, ...] = WHOLE_TREE
    tests: str = "tests"
    protects_data: bool = False
    alone: bool = False
    uses: tuple[str, ...] = ()
    prepare: str = ""
    packages: str = ""
    by_default: bool = True

    def can_run_beside(self, other: "Part") -> bool:
        return not (self.alone or other.alone or set(self.uses) & set(other.uses))

    def read_inputs(self) -> dict[str, str]:
        """Describe each kind of input as it is now. Files are read from the working tree, so uncommitted changes count."""
        return {
            "files": _digest([(name, _file_digest(ROOT / name)) for name in self.input_files()]),
            "definition": _digest((self.command, self.inputs, self.prepare, self.packages)),
            "Python": _python_version(),
            "environment variables": _digest(sorted(item for item in os.environ.items() if SETTINGS.fullmatch(item[0]))),
        }

    def input_files(self) -> list[str]:
        listed = git("ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", *self.inputs, *COMMON_INPUTS, *NEVER_INPUTS)
        names = {*listed.split("\0"), *_with_test_imports([name for name in self.inputs if re.fullmatch(r"tests/[\w/]+\.py", name)])}
        return sorted(name for name in names - self._tests_of_others(names) if (ROOT / name).is_file())

    def _tests_of_others(self, names: set[str]) -> set[str]:
        own = tuple(subprocess.check_output(["bash", "-c", f"echo {self.tests}"], cwd=ROOT, text=True).split())
        imported = _imported_names()
        return {
            name for name in names if (module := TEST_MODULE.fullmatch(name)) and module[1] not in imported and not name.startswith(own)
        }


def git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout


def _imported_names() -> set[str]:
    """Return the words of all the import statements that may name a test module."""
    search = ["git", "grep", "--untracked", "-hE", r"^ *(from|import) .*(test|check)_", "--", "*.py"]
    return set(re.findall(r"\w+", subprocess.run(search, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False).stdout))


def _digest(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:16]


def _file_digest(path: Path) -> str:
    try:
        return hashlib.sha256(path.read_bytes()).hexdigest() + "x" * bool(path.stat().st_mode & 0o100)
    except FileNotFoundError:  # It was deleted after it was listed.
        return ""


@functools.cache
def _python_version() -> str:
    code = "import platform, sys; print(platform.python_version() + sys.abiflags, sys.platform, platform.machine())"
    return subprocess.run([ROOT / VENV / "bin/python", "-c", code], stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


def _with_test_imports(names: list[str]) -> set[str]:
    """Return these Python files, and every file under `tests/` that importing them may load."""
    found: set[str] = set()
    while names:
        name = names.pop()
        if name in found or not (ROOT / name).is_file():
            continue
        found.add(name)
        names += [f"{folder}/__init__.py" for folder in Path(name).parents[:-1]]
        try:
            nodes = list(ast.walk(ast.parse((ROOT / name).read_bytes())))
        except SyntaxError:  # The part itself will report this.
            continue
        modules = [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
        for node in nodes:
            if isinstance(node, ast.ImportFrom) and node.module:
                modules += [node.module, *(f"{node.module}.{alias.name}" for alias in node.names)]
        names += [module.replace(".", "/") + end for module in modules if module.startswith("tests.") for end in (".py", "/__init__.py")]
    return found
