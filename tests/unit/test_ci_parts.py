"""The named parts of `.ci/run` add up to the whole, its CPU times include every process, and only pytest's workers use mimalloc."""

import json
import os
import re
import shlex
import subprocess
import sys
from collections import Counter

import pytest

from tests.harness.releases import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.linux]
BURN = "import time\nwhile time.process_time() < 0.6: pass"
ALLOCATOR_TEST = """
import os, pathlib, sysconfig

def test():
    started_with = pathlib.Path("/proc/self/environ").read_bytes().split(b"\\0")
    assert (b"PYTHONMALLOC=mimalloc" in started_with) == bool(sysconfig.get_config_var("WITH_MIMALLOC"))
    assert "PYTHONMALLOC" not in os.environ
"""


def run(*command):
    environment = {name: value for name, value in os.environ.items() if name not in ("MAKEFLAGS", "TESTS", "WITHOUT")}
    return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)


def checks(*part):
    """Count a part's commands. `make test-slow` counts as each of its pytest commands, once for each path."""
    found = Counter()
    for line in run(".ci/run", "--list", *part).stdout.splitlines():
        if (command := shlex.split(line))[:2] != ["make", "test-slow"]:
            found[line] += 1
            continue
        for recipe in re.findall(".* -m pytest .*", run(*command, "--dry-run").stdout):
            options, *paths = re.split(r" (?=tests/|examples)", recipe)
            assert paths, f"{recipe} would run every test"
            found.update((options, path) for path in paths)
    assert found
    return found


def test_the_workflows_parts_run_each_check_of_the_whole_once():
    parts = json.loads(re.search(r'\["lint".*\]', (ROOT / ".github/workflows/ci.yml").read_text())[0])
    assert sum(map(checks, parts), Counter()) == checks()


@pytest.mark.parametrize("arguments", [[], ["typo"], ["lint", "quick"]])
def test_an_unknown_part_fails_and_lists_the_parts(arguments):
    done = run(".ci/run", "--part", *arguments)
    assert done.returncode == 2 and "lint quick slow" in done.stderr


@pytest.mark.parametrize("target", ["test", "test-slow"])
@pytest.mark.parametrize(("selection", "message"), [("TESTS=", "no tests are selected"), ("WITHOUT=tests/typo", "WITHOUT takes")])
def test_an_empty_or_misspelt_selection_fails(target, selection, message):
    done = run("make", "--dry-run", target, selection)
    assert done.returncode == 2 and message in done.stderr


def test_a_step_keeps_its_exit_code_and_counts_orphans(tmp_path):
    done = run(".ci/timed", tmp_path / "times", "sh", "-c", f"('{sys.executable}' -c '{BURN}' &) | cat; exit 3")
    assert done.returncode == 3 and int((tmp_path / "times").read_text().split()[2]) >= 1


def test_a_files_cpu_time_includes_a_process_that_has_not_been_waited_for(tmp_path):
    start = f"subprocess.Popen([sys.executable, '-c', {BURN!r}], stdout=subprocess.PIPE)"
    (tmp_path / "test_busy.py").write_text(f"import subprocess, sys\ndef test(): sys.kept = {start}; sys.kept.stdout.read()")
    done = run(sys.executable, "-m", "pytest", "-p", "tests.harness.file_times", "--durations=1", tmp_path)
    assert float(re.search(r"([\d.]+)s CPU .*test_busy.py", done.stdout)[1]) >= 0.5


def test_a_worker_starts_with_mimalloc_and_does_not_pass_it_on(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONMALLOC", raising=False)
    (tmp_path / "test_worker.py").write_text(ALLOCATOR_TEST)
    done = run(sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-p", "xdist", "-p", "tests.harness.allocator", "-n1", tmp_path)
    assert "1 passed" in done.stdout, done.stdout + done.stderr
