"""The last release's guides run on today's code, and its SDKs work with today's nodes."""

import json
import os
import runpy
import subprocess
import sys
from pathlib import Path

import pytest
from celery import group

from tests.e2e.test_celery_faults import final_job
from tests.e2e.test_typescript import ROUND_TRIP
from tests.harness import pages
from tests.harness.celery_workers import Shop, broker_url, get, wait_for
from tests.harness.releases import RELEASES, ROOT, release_tree
from tests.harness.typescript import SDK, need_node, run
from tests.public.documented import user_pages
from tests.public.record import recording
from tests.public.upgrade_steps import has_upgrade_step
from wheelsched.client import Client

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(300)]

RELEASE = RELEASES[-1]


def examples_of(*paths):
    """Return the blocks that these pages run. A block of JSON only shows a response."""
    return {(block.language, block.text, block.remark) for path in paths for block in pages.blocks_of(path) if block.language != "json"}


def guides_to_run():
    """Return the README, and each guide with an example that today's manual lacks. `test_pages.py` runs the others, on whatever page."""
    try:
        tree = release_tree(RELEASE)
    except pytest.skip.Exception:
        return ["README.md"]  # Its test then reports why the release is missing.
    todays = examples_of(*user_pages())
    changed = {page for page in recording(tree / "tests/public")["guides"] if not examples_of(tree / page) <= todays}
    return [page for page in sorted({"README.md", *changed}) if not has_upgrade_step(page, even_if_released=True)]


@pytest.mark.parametrize("page", guides_to_run())
def test_its_guide_runs_on_todays_code(page, tmp_path, monkeypatch):
    """If a guide must break, give its path in that release in backticks in the changelog's upgrade step."""
    tree = release_tree(RELEASE)
    effects = runpy.run_path(str(tree / "tests/e2e/page_effects.py"))["EFFECTS"]
    monkeypatch.setattr(pages, "ROOT", tree)  # The reader gets that release's conf/.
    with pages.reading(tmp_path) as reader:
        reader.follow(tree / page)
        if check := effects.get(page.removeprefix("docs/").removesuffix(".md")):
            with Client(reader.url) as client:
                check(reader, client)


def test_its_python_sdk_and_command_line_work_with_todays_node(node, tmp_path):
    tree = release_tree(RELEASE)
    command = [sys.executable, ROOT / "tests/e2e/programs/last_release.py"]
    environment = os.environ | {"PYTHONPATH": str(tree), "WHEELSCHED_URL": node.url}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=240, check=False)
    assert done.returncode == 0, done.stderr
    assert Path(done.stdout.splitlines()[-1]).is_relative_to(tree)


def test_its_typescript_sdk_works_with_todays_node(node, tmp_path):
    need_node()
    source, package = release_tree(RELEASE) / "sdk/typescript", tmp_path / "node_modules/wheelsched"
    options = ("--noCheck", "--typeRoots", SDK / "node_modules/@types", "--outDir", package / "dist")
    run(SDK / "node_modules/.bin/tsc", "-p", source, *options, cwd=tmp_path)
    (package / "package.json").write_bytes((source / "package.json").read_bytes())
    assert run("node", "-e", ROUND_TRIP, json.dumps({"urls": node.url}), cwd=tmp_path).splitlines()[-1] == "0,1,2"


def test_its_celery_transport_works_with_todays_node(node, tmp_path):
    with Shop(broker_url(node.url), tmp_path, release=RELEASE) as shop, Client(node.url) as client:
        names = [f"t{number}" for number in range(30)]
        group([shop.app.tasks["mark"].s(name) for name in names], app=shop.app).delay()
        shop.start_worker()
        wait_for(lambda: len(client.jobs.list(queue="celery", status="SUCCEEDED").items) == len(names))
        assert get(shop.send("flaky")) == "third time"  # The worker publishes each retry.
        assert final_job(client, shop.send("fail", 1)).last_error["type"] == "ValueError"
        assert [shop.runs()[name] for name in names] == [1] * len(names)
