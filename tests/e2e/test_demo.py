"""`wheelsched demo`, quicker than `make demo` runs it: it ends well, within its time, and leaves what it promises."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import nullcontext, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.log_warnings import warnings_in, warnings_of_demo
from wheelsched.cli.demo import command as demo_command

# What the demo promises on an idle machine is 90 s; the tests share theirs.
TOOK_S_MAX = 180


@pytest.mark.slow
@pytest.mark.timeout(TOOK_S_MAX + 30)
def test_the_demo_accounts_for_every_job_through_a_kill(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib", reason="the picture needs matplotlib (wheelsched[plot])")
    began = time.monotonic()
    run = subprocess.run(
        [sys.executable, "-m", "wheelsched.cli", "demo", "--fast", "--keep", "--output-dir", str(tmp_path), "--json"],
        capture_output=True,
        text=True,
        check=False,
        timeout=TOOK_S_MAX,
    )
    assert run.returncode == 0, run.stdout + run.stderr
    told = json.loads(run.stdout)
    print(f"{time.monotonic() - began:.0f} s, {sum(kind['created'] for kind in told['kinds'].values())} jobs")
    assert told["good"]
    assert (told["lost"], told["run_twice"], told["keys_created_twice"], told["jobs_nobody_asked_for"]) == (0, 0, 0, 0)
    assert all(kind["created"] == kind["succeeded"] + kind["dead"] for kind in told["kinds"].values())
    assert list(told["flow"]) == ["rollup", "rates", "invoices", "mails"] and len(told["flow"]["invoices"]) >= 2
    assert told["outage_s"] > 0
    assert (tmp_path / "lateness.png").read_bytes().startswith(b"\x89PNG")
    assert warnings_in(run.stderr) + warnings_of_demo(tmp_path, "as planned") == []


@pytest.mark.timeout(TOOK_S_MAX + 30)
@pytest.mark.soak
def test_the_celery_demo_runs_each_delayed_task_once_through_the_kills(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "wheelsched.cli", "demo", "--celery", "--fast", "--keep", "--output-dir", str(tmp_path), "--json"]
    run = subprocess.run(command, capture_output=True, text=True, check=False, timeout=TOOK_S_MAX)
    assert run.returncode == 0, run.stdout + run.stderr
    report = json.loads(run.stdout)
    assert report["sent"] - report["revoked"] == report["ran_once"] > 0
    assert (report["lost"], report["run_twice"], report["early"], report["revoked_but_ran"]) == (0, 0, 0, 0)
    assert report["dead_letters"] == ["ValueError: the card is blocked"]
    assert warnings_in(run.stderr) + warnings_of_demo(tmp_path, "the card is blocked", "superuser privileges") == []


@pytest.mark.timeout(TOOK_S_MAX + 30)
@pytest.mark.soak
def test_the_cron_demo_accounts_for_every_run_through_the_kill_of_a_worker(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "wheelsched.cli", "demo", "--cron", "--fast", "--keep", "--output-dir", str(tmp_path), "--json"]
    run = subprocess.run(command, capture_output=True, text=True, check=False, timeout=TOOK_S_MAX)
    assert run.returncode == 0, run.stdout + run.stderr
    report = json.loads(run.stdout)
    assert report["succeeded"] >= 5
    assert (report["lost"], report["run_twice"], set(report["dead_letters"])) == (0, 0, {"worker_lost"})
    assert warnings_in(run.stderr) + warnings_of_demo(tmp_path, "Superseded") == []


@pytest.mark.parametrize("is_good", [True, False])
@pytest.mark.parametrize("kind", [(), ("--cron",)])
def test_a_demo_keeps_its_data_and_logs_only_if_it_fails(call, monkeypatch, tmp_path: Path, kind: tuple[str, ...], is_good: bool) -> None:
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    monkeypatch.setattr(demo_command, "run_cron_demo", lambda *_, **__: is_good)
    monkeypatch.setattr(demo_command.Demo, "run", lambda _: nullcontext(SimpleNamespace(good=is_good)))
    monkeypatch.setattr(demo_command, "_report", lambda *_: None)
    assert call("demo", *kind, "--output-dir", tmp_path)[0] == (0 if is_good else 1)
    assert len(list(tmp_path.iterdir())) == (0 if is_good else 1)


def test_a_demo_that_is_terminated_stops_its_node(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "wheelsched.cli", "demo", "--output-dir", str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True) as demo:
        try:
            assert demo.stdout is not None
            (node_pid,) = re.findall(r"process (\d+)", demo.stdout.readline())
            demo.terminate()
            demo.wait()
            with pytest.raises(ProcessLookupError):
                os.kill(int(node_pid), 0)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(demo.pid, signal.SIGKILL)
