"""The comparison with BullMQ and Graphile Worker. Only wheelsched's driver runs here."""

import sys

import pytest

from benchmarks.scenarios import peers


@pytest.mark.parametrize(("ours", "ratio", "exit_code"), [(260, "1.30", 0), (250, "1.25", 1)])
def test_the_ratio_compares_medians_with_the_better_peer(ours, ratio, exit_code, capsys):
    rates = {"a load": {"wheelsched": [1, ours, 9_000], "BullMQ": [100, 100, 9_000], "Graphile Worker": [1, 200, 200]}}
    assert peers.report_rates(rates, check=True) == exit_code
    (row,) = [line.split() for line in capsys.readouterr().out.splitlines() if "a load" in line]
    assert row == ["a", "load", str(ours), "100", "200", ratio]
    assert peers.report_rates(rates, check=False) == 0


def test_everything_that_is_missing_is_named_before_anything_runs(monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "argv", ["peers"])
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(peers, "PACKAGES", tmp_path)
    monkeypatch.setattr(peers, "has_node", lambda: False)
    monkeypatch.setattr(peers, "binaries", lambda: None)
    with pytest.raises(SystemExit, match=r"(?s)Node\.js.*make peers.*redis-server.*PostgreSQL"):
        peers.main()


@pytest.mark.slow
@pytest.mark.linux
def test_the_sdk_driver_enqueues_and_runs_every_job():
    with peers.OURS.server() as url:
        with peers.running_worker(peers.OURS, url, 25) as worker:
            produced = peers.enqueue(peers.OURS, url, 25, 10, 0)
            worked = peers.wait_result(peers.OURS, worker)
        assert produced["start_s"] < worked["last_start_s"] <= worked["end_s"]
        assert peers.measure_enqueue(peers.OURS, url, jobs=7, batch=1) > 0  # it fails unless exactly these 7 jobs are unfinished
