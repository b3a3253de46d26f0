"""A node on a disk that fills up: new jobs are refused, those it has go on, and nothing of what it said is lost."""

from __future__ import annotations

import base64
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import pytest
from http_calls import Http, wait_until

from tests.harness.process import NodeFailed, NodeProcess, size

DISK_BYTES: Final = 128 * 1024 * 1024
# New jobs are refused below a tenth of the disk, the node stops below a fortieth (core/settings.py); half-way between the two.
LEFT_LOW_BYTES: Final = DISK_BYTES * 3 // 50
# Small memtables, so that RocksDB sets aside little for its next WAL file.
SETTINGS: Final = {"store.write_buffer_mib": 8}
JOBS: Final = 50
EXPIRED_JOBS: Final = size("E2E_EXPIRED_JOBS", 400)


@pytest.fixture
def disk(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Path]:
    """A file system of its own, of `DISK_BYTES` unless the test gives a size."""
    path = tmp_path / "disk"
    path.mkdir()
    mounted = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", f"size={getattr(request, 'param', DISK_BYTES)}", "tmpfs", str(path)],
        capture_output=True,
        text=True,
        check=False,
    )
    if mounted.returncode != 0:
        pytest.skip(f"a tmpfs cannot be mounted here (root in its own mount namespace can): {mounted.stderr.strip()}")
    yield path
    subprocess.run(["umount", "-l", str(path)], check=True)


@pytest.fixture
def node(disk: Path) -> Iterator[NodeProcess]:
    node = NodeProcess(disk / "data", settings=SETTINGS)
    # Beside the disk and not on it: a log that cannot be written is another test.
    node.log_path, node.out_path = disk.with_name("log"), disk.with_name("out")
    node.start()
    yield node
    node.kill()


def fill(disk: Path, left_bytes: int) -> Path:
    """Leave so much free, or as much as there is."""
    filler = disk / "filler"
    stat = os.statvfs(disk)
    with filler.open("ab") as file:
        more_bytes = stat.f_bavail * stat.f_frsize - left_bytes
        os.posix_fallocate(file.fileno(), file.tell(), more_bytes)
    return filler


def refused(http: Http) -> Any:
    """The problem that a create is answered with, None where it is taken."""
    answer = http.call("POST", "/v1/jobs", {"queue": "mail", "delay_s": 1000})
    if answer.status == 201:
        return None
    assert answer.status == 503, answer
    assert int(answer.headers["Retry-After"]) > 0
    return answer.body


def listed(http: Http) -> dict[str, str]:
    return {job["job_id"]: job["status"] for job in http.get("/v1/jobs?limit=1000")["jobs"]}


@pytest.mark.timeout(120)
def test_a_full_disk_refuses_new_jobs_and_nothing_else(disk: Path, node: NodeProcess) -> None:
    """Low: creates 503 with the reason, claims, heartbeats and completions go on. Room again: creates too, without a restart."""
    with Http(node.url) as http:
        made = [http.create(payload=number)["job_id"] for number in range(JOBS)]
        (running,) = http.claim(lease_s=600)
        filler = fill(disk, LEFT_LOW_BYTES)
        problem = wait_until(lambda: refused(http))
        assert problem["code"] == "unavailable"
        assert "the disk is nearly full" in problem["detail"]
        ready = http.call("GET", "/readyz")
        assert ready.status == 503
        assert "the disk is nearly full" in ready.body["reasons"][0]
        before = listed(http)
        assert http.call("POST", "/v1/jobs:batch", {"jobs": [{"queue": "mail"}]}).status == 503
        assert listed(http) == before  # refused is refused
        assert http.post(f"/v1/attempts/{running['lease_token']}:heartbeat")["cancel_requested"] is False
        ended = {running["job_id"]: http.complete(running)["status"]}
        while jobs := http.claim(max=10):
            for job in jobs:
                ended[job["job_id"]] = http.complete(job, "fatal_failure" if len(ended) % 5 == 0 else "succeeded")["status"]
        assert ended.keys() >= set(made)
        filler.unlink()
        wait_until(lambda: not refused(http))
        assert http.call("GET", "/readyz").status == 200
        told = listed(http)
    node.kill()
    node.start()
    with Http(node.url) as http:
        again = listed(http)
    assert again == told
    assert {job_id: again[job_id] for job_id in ended} == ended
    assert node.log_faults() == []


@pytest.mark.timeout(120)
def test_a_disk_without_any_room_ends_the_node_and_not_its_word(disk: Path, node: NodeProcess) -> None:
    """It stops while it can still write, or at a write that fails; with room it starts again, with everything it had acknowledged."""
    with Http(node.url) as http:
        made = {http.create(payload=number, delay_s=1000)["job_id"] for number in range(JOBS)}
        filler = fill(disk, 0)
        code = node.exit_code(30)
    assert code in (1, 70), node.log_tail()
    assert "full" in node.log_tail() or "No space left" in node.log_tail()
    with pytest.raises(NodeFailed, match="ended with code"):
        node.start()
    filler.unlink()
    node.kill()
    node.start()
    with Http(node.url) as http:
        assert listed(http).keys() >= made
        assert refused(http) is None


@pytest.mark.timeout(120)
def test_deleting_the_ballast_lets_a_node_purge_on_a_full_disk(disk: Path, node: NodeProcess) -> None:
    node.kill()
    node.arguments = ("--clock", "virtual")
    with Http(node.start()) as http:
        waiting = http.create(delay_s=10 * 86_400)["job_id"]
        for _ in range(JOBS):
            http.call("DELETE", f"/v1/jobs/{http.create()['job_id']}")
        fill(disk, DISK_BYTES // 100)
        assert node.exit_code(30) == 1
    assert "disk is nearly full" in node.log_tail(1) and "ballast" in node.log_tail(1)
    fill(disk, 0)
    (node.data_dir / "ballast").unlink()
    with Http(node.start()) as http:
        assert refused(http)
        assert http.call("PUT", "/v1/queues/mail", {"retention_s": 86_400}).status == 200
        http.post("/v1/clock:advance", {"by_s": 2 * 86_400})
        wait_until(lambda: listed(http).keys() == {waiting})
    assert node.terminate()[0] == 0


@pytest.mark.timeout(300)
def test_a_disk_full_of_jobs_that_the_archive_does_not_take_gets_room_once_the_archive_is_removed(disk: Path, node: NodeProcess) -> None:
    """Nobody makes room but the purge."""
    node.kill()
    node.arguments = ("--clock", "virtual")
    node.settings["archive.url"] = (node.log_path / "no-folder").as_uri()
    node.settings["store.write_buffer_mib"] = 4  # less than twice this may stay uncompacted
    with Http(node.start()) as http:
        for _ in range(EXPIRED_JOBS):
            made = http.create(payload=base64.b64encode(os.urandom(45_000)).decode())
            http.call("DELETE", f"/v1/jobs/{made['job_id']}")
        http.post("/v1/clock:advance", {"by_s": 31 * 86_400})
        assert len(http.get("/v1/jobs?limit=1")["jobs"]) == 1
        fill(disk, DISK_BYTES * 9 // 100)
        wait_until(lambda: refused(http))
        http.post("/v1/clock:advance", {"by_s": 60})
        assert len(http.get("/v1/jobs?limit=1000&view=basic&status=CANCELLED")["jobs"]) == min(EXPIRED_JOBS, 1000)
    assert node.terminate()[0] == 0
    del node.settings["archive.url"]
    with Http(node.start()) as http:
        http.post("/v1/clock:advance", {"by_s": 31 * 86_400})
        wait_until(lambda: not http.get("/v1/jobs?limit=1&status=CANCELLED")["jobs"] and not refused(http))


@pytest.mark.timeout(300)
@pytest.mark.parametrize("disk", [300_000_000], indirect=True)
def test_a_disk_full_of_large_results_gets_room_once_the_retention_is_lowered(node: NodeProcess) -> None:
    with Http(node.url) as http:
        for _ in range(40):
            if (created := http.call("POST", "/v1/jobs", {"queue": "mail"})).status == 201:
                (job,) = http.claim(lease_s=600, wait_s=10)
                http.call("POST", f"/v1/attempts/{job['lease_token']}:succeed", "x" * 8_000_000)
            if created.status == 503 or shutil.disk_usage(node.data_dir).free < 29_000_000:
                break
        assert "the disk is nearly full" in wait_until(lambda: refused(http))["detail"]
        began_s = time.monotonic()
        assert http.call("PUT", "/v1/queues/mail", {"retention_s": 0}).status == 200
        wait_until(lambda: not refused(http), timeout_s=180)
        print(f"new jobs were accepted after {time.monotonic() - began_s:.0f} s")
    assert node.log_faults() == []


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("disk", "job_count"), [(2 << 30, 14_000), (1 << 30, 100_000)], indirect=["disk"], ids=["2GiB", "1GiB"])
def test_a_node_on_a_small_and_nearly_full_disk_drains_its_backlog_without_stopping(disk: Path, job_count: int) -> None:
    """The settings are the defaults. Another file fills the larger disk, and the jobs alone fill the smaller one."""
    node = NodeProcess(disk / "data", settings={"scheduler.loop_lag_max_ms": 60_000, "cluster.group_count": 32})
    node.log_path, node.out_path = disk.with_name("log"), disk.with_name("out")
    try:
        with Http(node.start()) as http:
            assert http.call("PUT", "/v1/queues/mail", {"retention_s": 0}).status == 200
            waiting = set()
            while len(waiting) < job_count:
                jobs = [{"queue": "mail", "payload": base64.b64encode(os.urandom(37_500)).decode()} for _ in range(10)]
                response = http.call("POST", "/v1/jobs:batch", {"jobs": jobs})
                if response.status != 503:
                    waiting.update(item["job"]["job_id"] for item in response.body["results"])
                elif "nearly full" in response.body["detail"]:
                    break
            while len(waiting) == job_count and "nearly full" not in (refused(http) or {}).get("detail", ""):
                with suppress(OSError):  # less is free already
                    fill(disk, shutil.disk_usage(disk).total * 95 // 1_000)
                time.sleep(0.3)
            count, least_bytes, claimed = len(waiting), 1 << 40, []
            while waiting:
                least_bytes = min(least_bytes, shutil.disk_usage(disk).free)
                completions = [{"token": job["lease_token"], "outcome": "succeeded"} for job in claimed]
                response = http.post(
                    "/v1/queues/mail:claim", {"max": 50, "wait_s": 1, "lease_s": 600} | ({"completions": completions} if claimed else {})
                )
                assert [result["status"] for result in response.get("results", ())] == [200] * len(claimed)
                waiting.difference_update(job["job_id"] for job in claimed)
                claimed = response["jobs"]
            wait_until(lambda: not refused(http), timeout_s=180)
        print(f"\n{count:,} jobs drained, with at least {least_bytes >> 20} MiB free")
        assert node.terminate()[0] == 0
    finally:
        node.kill()
