"""The release check resumes, skips and schedules its parts as documented. Most tests give it small stand-in parts in a new repository."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.http_calls import wait_until
from tests.harness.releases import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.linux]
FILES = {
    ".gitignore": "build/\n__pycache__/\n",
    ".ci/release/results.jsonl": "",
    "wheelsched/__init__.py": '__version__: Final = "1.0.0"\n',
    "wheelsched/engine/jobs.py": "",
    "other/b.py": "",
}
# A part that waits like this runs until the test creates the file.
WAIT = "until [[ -e build/go ]]; do sleep 0.02; done"


class Checkout:
    def __init__(self, root: Path):
        self.root = root
        self.environment = {"PATH": os.environ["PATH"]}

    def write(self, name, text):
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text)

    def declare(self, **parts):
        """Declare parts by their fields. Each notes its start, then runs its `command` if it has one, and notes its end."""
        entries = []
        for name, fields in parts.items():
            command = f"echo +{name} >>build/events; {fields.get('command', 'true')}; echo -{name} >>build/events"
            entries.append(f"Part({name!r}, 'A stand-in.', **{fields | {'command': command}})")
        self.write(".ci/release/parts.py", f"from release.part import Part\nPARTS = [{', '.join(entries)}]\n")

    def git(self, *arguments):
        return subprocess.check_output(["git", *arguments], cwd=self.root, env=self.environment, text=True).strip()

    def commit(self):
        self.git("add", "-A")
        self.git("commit", "-qm", "change")
        return self.git("rev-parse", "--short", "HEAD")

    def start(self, *arguments):
        self.write("build/events", "")
        return self.start_another(*arguments)

    def start_another(self, *arguments):
        command = [sys.executable, "-B", self.root / ".ci/release-check", *arguments]
        return subprocess.Popen(command, env=self.environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

    def finish(self, process, exit_code=0):
        """Wait for a run, and return the parts that it started."""
        self.output = process.communicate(timeout=120)[0]
        assert process.returncode == exit_code, self.output
        return sorted(event[1:] for event in self.events() if event[0] == "+")

    def run(self, *arguments, exit_code=0):
        return self.finish(self.start(*arguments), exit_code)

    def events(self):
        return (self.root / "build/events").read_text().split()

    def wait_for(self, *events):
        wait_until(lambda: set(events) <= set(self.events()), timeout_s=60)

    def results(self):
        return [json.loads(line) for line in (self.root / ".ci/release/results.jsonl").read_text().splitlines()]


@pytest.fixture
def checkout(tmp_path):
    made = Checkout(tmp_path / "checkout")
    shutil.copytree(ROOT / ".ci/release", made.root / ".ci/release", ignore=shutil.ignore_patterns("__pycache__", "results.jsonl"))
    shutil.copy(ROOT / ".ci/release-check", made.root / ".ci")
    for name, text in FILES.items():
        made.write(name, text)
    made.declare(a={"protects_data": True}, b={})
    made.git("init", "-q")
    made.git("config", "user.name", "test")
    made.git("config", "user.email", "test@example.org")
    made.commit()
    yield made
    made.write("build/go", "")  # This ends any part that a failed test has left waiting.


def test_a_pass_is_recorded_and_skipped_until_the_run_is_forced(checkout):
    commit = checkout.git("rev-parse", "--short", "HEAD")
    assert checkout.run() == ["a", "b"]
    assert {(each["part"], each["outcome"], each["commit"]) for each in checkout.results()} == {(name, "passed", commit) for name in "ab"}
    assert checkout.run() == []
    assert f"a: skipped, because it passed at {commit} on " in checkout.output
    assert checkout.run("--force", "b") == ["b"]
    assert [(each["part"], each["commit"]) for each in checkout.results()] == [("a", commit), ("b", commit)]


@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_an_interrupted_run_resumes_without_repeating_a_finished_part(checkout, stop):
    checkout.declare(a={}, b={"command": f"echo $$ >build/pid; echo waiting >>build/events; {WAIT}"}, c={})
    process = checkout.start("--at-once", "1")
    checkout.wait_for("waiting")
    part = Path("/proc", (checkout.root / "build/pid").read_text().strip())
    process.send_signal(stop)
    assert checkout.finish(process, -stop if stop == signal.SIGKILL else 130) == ["a", "b"]
    assert part.exists() == (stop == signal.SIGKILL)
    checkout.write("build/go", "")
    assert checkout.run() == ["b", "c"]


def test_a_part_that_exits_cleanly_when_it_is_interrupted_has_not_passed(checkout):
    checkout.declare(a={"command": f"trap 'exit 0' INT; echo waiting >>build/events; {WAIT}"})
    process = checkout.start()
    checkout.wait_for("waiting")
    process.terminate()
    checkout.finish(process, 130)
    assert [each["outcome"] for each in checkout.results()] == ["was interrupted"]


def test_a_failed_part_stops_no_other_and_runs_again_even_after_an_earlier_pass(checkout):
    checkout.declare(a={"command": "echo the cause; test ! -e build/broken"}, b={})
    checkout.run()
    checkout.write("build/broken", "")
    assert checkout.run("--force", "--at-once", "1", exit_code=1) == ["a", "b"]
    assert "the cause" in checkout.output and "these parts remain: a\n" in checkout.output
    (checkout.root / "build/broken").unlink()
    assert checkout.run() == ["a"]
    assert "a: will run, because it failed at" in checkout.output


def test_a_part_fails_at_its_time_limit(checkout):
    checkout.declare(a={"command": WAIT})
    checkout.run("--limit-s", "1", exit_code=1)
    assert [each["outcome"] for each in checkout.results()] == ["timed out"]


def test_a_pass_holds_until_the_next_version(checkout):
    checkout.run()
    checkout.write("other/b.py", "edited")
    checkout.commit()
    assert checkout.run() == []
    checkout.write("wheelsched/__init__.py", '__version__: Final = "1.1.0"\n')
    assert checkout.run() == ["a", "b"]
    assert "b: will run, because it has no result for 1.1.0 yet" in checkout.output


def test_a_change_to_the_code_that_stores_data_repeats_the_parts_that_protect_it(checkout):
    checkout.run()
    checkout.write("wheelsched/engine/jobs.py", "edited")
    assert checkout.run() == ["a"]
    assert "a: will run, because wheelsched/engine/jobs.py has changed since it passed" in checkout.output
    checkout.commit()
    assert checkout.run() == ["a"]
    assert checkout.run() == []


def test_a_part_that_protects_data_runs_again_if_the_commit_of_its_pass_is_unknown(checkout):
    checkout.run()
    checkout.write(".ci/release/results.jsonl", "".join(json.dumps(each | {"commit": "0123abcd"}) + "\n" for each in checkout.results()))
    assert checkout.run() == ["a"]


def test_results_are_committed_as_they_arrive_so_a_fresh_clone_resumes_a_killed_run(checkout, tmp_path):
    checkout.declare(a={}, failing={"command": "false"}, b={"command": f"echo waiting >>build/events; {WAIT}"})
    checkout.commit()
    checkout.write("other/b.py", "edited")
    checkout.git("add", "other")
    process = checkout.start("--commit", "--at-once", "1")
    checkout.wait_for("waiting")
    process.kill()
    checkout.finish(process, -signal.SIGKILL)
    assert checkout.git("status", "--porcelain") == "M  other/b.py"
    assert all(each["commit"].endswith("-dirty") for each in checkout.results())
    checkout.git("clone", "-q", ".", tmp_path / "clone")
    clone = Checkout(tmp_path / "clone")
    clone.write("build/go", "")
    assert clone.run(exit_code=1) == ["b", "failing"]


def test_the_verification_fails_until_every_part_has_a_pass_that_holds(checkout):
    checkout.declare(a={"protects_data": True}, b={}, optional={"by_default": False})
    checkout.run("a")
    assert checkout.run("--verify", exit_code=1) == [] and "these parts remain: b\n" in checkout.output
    checkout.run("b")
    checkout.write("CHANGELOG.md", "dated")
    checkout.run("--verify")
    checkout.write("wheelsched/engine/jobs.py", "edited")
    assert checkout.run("--verify", exit_code=1) == [] and "these parts remain: a\n" in checkout.output


def test_the_parts_that_protect_data_start_first_even_if_they_run_alone(checkout):
    checkout.declare(other={"uses": ("x",)}, alone={"alone": True, "protects_data": True}, data={"protects_data": True})
    checkout.run()
    assert checkout.events() == ["+data", "-data", "+alone", "-alone", "+other", "-other"]


def test_parts_run_at_once_up_to_the_limit(checkout):
    checkout.declare(**{name: {"command": WAIT} for name in "abc"}, d={})
    process = checkout.start()
    checkout.wait_for("+a", "+b", "+c")
    checkout.write("build/go", "")
    checkout.finish(process)
    assert checkout.events()[3].startswith("-")
    assert checkout.output.index("d: started") > checkout.output.index(": passed at")


def test_a_part_waits_for_the_machine_or_a_resource_and_does_not_hold_up_others(checkout):
    checkout.declare(alone={"alone": True}, a={"uses": ("x",), "command": WAIT}, b={"uses": ("y", "x")}, c={}, last={"alone": True})
    process = checkout.start("--at-once", "5")
    checkout.wait_for("+a", "-c")
    checkout.write("build/go", "")
    checkout.finish(process)
    assert checkout.events()[3:] == ["-a", "+b", "-b", "+alone", "-alone", "+last", "-last"]


def test_preparations_run_once_before_any_part_and_a_failed_one_fails_its_part(checkout):
    prepare = {"prepare": "echo installed >>build/events"}
    checkout.declare(a={}, b=prepare, c=prepare, d={"prepare": "false"})
    assert checkout.run(exit_code=1) == ["a", "b", "c"]
    assert checkout.events()[0] == "installed" and checkout.events().count("installed") == 1
    assert "these parts remain: d\n" in checkout.output


def test_a_second_run_in_the_same_checkout_is_rejected(checkout):
    checkout.declare(a={"command": WAIT})
    first = checkout.start()
    checkout.wait_for("+a")
    checkout.finish(checkout.start_another(), 2)
    assert "another release check is running" in checkout.output
    checkout.write("build/go", "")
    assert checkout.finish(first) == ["a"]


def test_an_optional_part_runs_only_if_named_and_an_unknown_name_runs_nothing(checkout):
    checkout.declare(a={"packages": "clang"}, b={"by_default": False})
    assert checkout.run("a", "typo", exit_code=2) == [] and "there is no part 'typo'" in checkout.output
    assert checkout.run("--matrix") == [] and json.loads(checkout.output) == [{"part": "a", "packages": "clang"}]
    assert checkout.run() == ["a"]
    assert checkout.run("b") == ["b"]


def test_each_real_part_has_its_own_name_and_a_valid_command_whose_paths_exist(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / ".ci")
    from release.parts import PARTS
    from release.results import DATA_CODE

    listed = subprocess.check_output(["make", "--silent", "soak", "PARTS=list"], cwd=ROOT, text=True)
    assert [line.split()[0] for line in listed.splitlines()] == list({part.name: part for part in PARTS})
    subprocess.run(["bash", "-n"], input="\n".join(f"{part.command}\n{part.prepare}" for part in PARTS), text=True, check=True)
    paths = [path for part in PARTS for path in re.findall(r"(?<![\w/])(?:tests|\.ci)/[\w/{},*.-]+", part.command)]
    subprocess.run(["bash", "-c", f"ls -d {' '.join((*paths, *DATA_CODE))}"], cwd=ROOT, stdout=subprocess.DEVNULL, check=True)


def test_the_tests_beyond_ci_are_those_marked_soak_and_the_files_that_ci_only_samples():
    files = [f"tests/unit/cron/test_{name}.py" for name in ("timing", "import_fields")]
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *files, "-m"]

    def selected(marks):
        output = subprocess.check_output([*command, marks], cwd=ROOT, env=os.environ | {"WHEELSCHED_TEST_ALL": "1"}, text=True)
        return {line.partition("::")[0] for line in output.splitlines() if "::" in line}

    assert (selected("sampled"), selected("soak")) == ({files[0]}, {files[1]})


@pytest.mark.parametrize(
    ("arguments", "advice", "next_arguments", "remaining"),
    [(["a", "b"], "run the same command again", ["a", "b"], "b"), (["--force"], "force only those parts", ["--force", "b", "c"], "b c")],
    ids=["named", "forced"],
)
def test_the_advice_after_an_interruption_runs_exactly_the_remaining_parts(checkout, arguments, advice, next_arguments, remaining):
    checkout.declare(a={}, b={"command": f"echo waiting >>build/events; {WAIT}"}, c={})
    checkout.run("c")
    process = checkout.start("--at-once", "1", *arguments)
    checkout.wait_for("waiting")
    process.send_signal(signal.SIGINT)
    checkout.finish(process, 130)
    assert f"these parts remain: {remaining}\n==== to continue, {advice}" in checkout.output
    checkout.write("build/go", "")
    assert checkout.run(*next_arguments) == remaining.split()
