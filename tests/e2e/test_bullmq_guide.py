"""The guide for BullMQ's users, with BullMQ itself on a real Redis as the oracle."""

import shutil
from urllib.parse import urlsplit

import pytest

from tests.harness.celery_workers import running_redis
from tests.harness.pages import ROOT, blocks_of
from tests.harness.typescript import SDK, install_packed, need_node, run

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed, pytest.mark.timeout(600)]

PAGE = ROOT / "docs/switch/bullmq.md"
PEERS = ROOT / "benchmarks/peers"


@pytest.mark.soak
def test_the_guide_runs_the_same_jobs_as_bullmq(node, tmp_path, monkeypatch):
    need_node()
    if not (PEERS / "node_modules/bullmq").exists():
        pytest.skip("BullMQ is not installed; run `make benchmarks/peers/node_modules/.installed`")
    (project := tmp_path / "project").mkdir()
    install_packed(project)
    names = []
    for block in blocks_of(PAGE):
        names.append(block.text.partition("\n")[0].removeprefix("// "))
        (project / names[-1]).write_text(block.text, encoding="utf-8")
    types = ("--typeRoots", SDK / "node_modules/@types")
    run(SDK / "node_modules/.bin/tsc", "--strict", "--module", "nodenext", "--target", "es2026", *types, *names, cwd=project)
    monkeypatch.setenv("WHEELSCHED_URL", node.url)
    assert run("node", "mail.mjs", cwd=project) == "welcome sent to ada\n"

    shutil.copy(ROOT / "tests/e2e/programs/bullmq_oracle.mjs", project)
    with running_redis() as (url, _):
        for name, value in {"PAGE": PAGE, "PEERS": PEERS, "REDIS_PORT": urlsplit(url).port, "TZ": "Asia/Kolkata"}.items():
            monkeypatch.setenv(name, str(value))
        report = run("node", "--test-reporter=tap", "bullmq_oracle.mjs", cwd=project, timeout_s=500)
    assert "\n# pass 29\n# fail 0\n" in report, report
