"""Programs and documented examples of each release run against today's code. WHEELSCHED_TEST_ALL=1 runs every guide instead of a few."""

import os
import re
import subprocess
import sys
from pathlib import Path

import click
import pytest
from click.testing import CliRunner
from http_calls import wait_until

from tests.harness import pages
from tests.harness.certificates import need_openssl
from tests.harness.process import NodeProcess
from tests.harness.releases import RELEASES, ROOT, release_tree
from wheelsched.cli.main import cli
from wheelsched.client import Client

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(300)]

GUIDES = ("clients", "workers")
MORE_GUIDES = (
    *("api", "archive", "blobs", "callbacks", "cluster", "console", "cron", "deploying", "events", "flows", "guarantees", "importing"),
    *("kubernetes", "metrics", "operations", "performance", "retries", "tenants", "testing", "traces", "troubleshooting"),
)
MORE_GUIDES_OF_0_2 = ("jobs", "workers", "schedules", "flows", "callbacks", "events", "testing", "celery", "running-workers")
MORE_GUIDES_OF_0_3 = ("jobs", "job-keys", "schedules", "flows", "callbacks", "events", "testing", "celery", "running-workers")

# The first release's pages leave some steps to the reader. These replacements take those steps, and keep all files in the test's folder.
READER_STEPS = {
    "make setup && ": "",
    '"worker": "me"}\'': '"worker": "me"}\' | tee claimed.json\nLEASE_TOKEN=$(grep -o \'att_[0-9a-f]*\' claimed.json)',
    " JOB_ID ": " $(grep -o 'job_[0-9a-z]\\{20,\\}' claimed.json | head -1) ",
    "--node n3 &\n": "--node n3 &\nuntil curl -s 127.0.0.1:8082/readyz; do sleep 0.2; done\n",
    "create mail --from": "create --from",  # a mistake in that README: its own release rejects this line too
    "/etc/crontab": "crontab",
    "/var/backups/wheelsched/": "./backup-",
    "10.0.0.1:8080": "127.0.0.1:8080",
    "wheelsched restore ./": "WHEELSCHED_CLUSTER__GROUP_COUNT=8 wheelsched restore ./",
}


@pytest.fixture
def reader(tmp_path, release, monkeypatch):
    """A reader whose `conf/` is that of the release."""
    monkeypatch.setattr(pages, "ROOT", release_tree(release))
    with pages.reading(tmp_path) as reader:
        yield reader


@pytest.mark.parametrize("sdk", ["its own", "today's"])
@pytest.mark.parametrize("release", RELEASES)
def test_a_program_written_for_a_release_works_with_todays_node(release, sdk, tmp_path):
    tree = release_tree(release) if sdk == "its own" else ROOT
    environment = {name: value for name, value in os.environ.items() if not name.startswith("WHEELSCHED_")}
    node = NodeProcess(tmp_path / "node")
    try:
        node.start()
        program = Path(__file__).with_name("programs") / f"for_{release}.py"
        check = f"import runpy, wheelsched; assert wheelsched.__file__.startswith({str(tree)!r}); "
        check += f"runpy.run_path({str(program)!r}, run_name='__main__')"
        done = subprocess.run(
            [sys.executable, "-W", "error::DeprecationWarning:wheelsched", "-c", check, node.url],
            cwd=tmp_path,
            env=environment | {"PYTHONPATH": str(tree)},
            capture_output=True,
            text=True,
            timeout=120,
        )
        assert done.returncode == 0, done.stderr
    finally:
        node.kill()


def wait_for_result(client, is_wanted):
    wait_until(lambda: any(is_wanted(job.result) for job in client.jobs.iterate(queue="mail")), timeout_s=120, every_s=0.5)


def guide_of_release(name):
    return pages.ROOT / f"docs/{name}.md"


def follow_first_release(reader, path):
    """Follow a page of 84557fa, whose shell blocks name no language."""
    text = path.read_text(encoding="utf-8")
    blocks = re.findall(r"^```(\w*)\n(.*?)^```$", text, re.DOTALL | re.MULTILINE)
    page = "".join(f"```{kind or 'sh'}\n{code}```\n" for kind, code in blocks if kind in ("", "python") and "make demo" not in code)
    for written, done in READER_STEPS.items():
        page = page.replace(written, done)
    Path("jobs.jsonl").write_text('{"queue": "mail", "payload": {"to": "bob"}}\n')
    Path("crontab").write_text("30 3 * * * /usr/bin/backup\n")
    Path("page").write_text(page)
    reader.follow(Path("page"))


@pytest.mark.parametrize("release", ["84557fa"])
def test_the_first_readme_gets_its_jobs_done(reader, capsys):
    follow_first_release(reader, pages.ROOT / "README.md")
    assert "SCHEDULED" in capsys.readouterr().out  # printed by its producer
    with Client(reader.url) as client:
        client.queues.resume("mail")
        wait_for_result(client, lambda result: str(result).startswith("sent to bob"))


@pytest.mark.parametrize("release", ["84557fa"])
@pytest.mark.parametrize(
    ("guide", "shown"), [("cron", "poll"), pytest.param("operations", "wheelsched cluster release", marks=pytest.mark.soak)]
)
def test_a_guide_of_the_first_release_runs(reader, guide, shown):
    follow_first_release(reader, guide_of_release(guide))
    assert shown in reader.shown


@pytest.mark.parametrize("release", RELEASES[1:])
def test_a_later_readme_gets_its_jobs_done(reader):
    reader.follow(pages.ROOT / "README.md")
    with Client(reader.url) as client:
        wait_for_result(client, lambda result: result == "sent to eve")


@pytest.mark.parametrize("release", ["9f19729"])
@pytest.mark.parametrize("guide", [*GUIDES, *(pytest.param(guide, marks=pytest.mark.soak) for guide in MORE_GUIDES)])
def test_a_guide_of_the_second_release_runs(reader, guide):
    reader.follow(guide_of_release(guide))


@pytest.mark.parametrize("release", ["489d8e74"])
@pytest.mark.parametrize("guide", ["job-keys", "tasks", *(pytest.param(guide, marks=pytest.mark.soak) for guide in MORE_GUIDES_OF_0_2)])
def test_a_guide_of_release_0_2_runs(reader, guide):
    reader.follow(guide_of_release(guide))


@pytest.mark.parametrize("release", ["7bbb9fb4"])
@pytest.mark.parametrize(
    "guide", ["fan-out", "tasks", "workers", *(pytest.param(guide, marks=pytest.mark.soak) for guide in MORE_GUIDES_OF_0_3)]
)
def test_a_guide_of_release_0_3_runs(reader, guide):
    reader.follow(guide_of_release(guide))


@pytest.mark.soak
@pytest.mark.linux
@pytest.mark.parametrize("release", ["9f19729"])
def test_the_second_releases_first_start_on_three_machines_runs(reader):
    need_openssl()
    Path("conf/three-machines.yaml").rename("three-machines.yaml")
    reader.follow(guide_of_release("first-start"))


@pytest.mark.parametrize(
    ("command", "aliases"), [("", "dlq bench"), ("jobs", "update"), ("schedules", "patch show"), ("restore", "--release --url")]
)
def test_help_does_not_list_the_aliases(command, aliases):
    shown = CliRunner().invoke(cli, [*command.split(), "--help"]).output
    listed = re.findall(r"^  (\S+)", click.unstyle(shown), re.MULTILINE)
    assert "-h," in listed and not set(aliases.split()) & set(listed)


@pytest.mark.parametrize("arguments", [["restore"], ["restore", "backup"], ["restore", "backup", "--release"]])
def test_restore_needs_a_path_and_a_configuration_or_only_release(arguments):
    assert CliRunner().invoke(cli, arguments).exit_code == 2
