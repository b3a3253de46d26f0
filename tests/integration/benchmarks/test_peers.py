"""The comparison with BullMQ and Graphile Worker. Only wheelsched's driver runs here."""

import sys

import pytest

from benchmarks.peers import measurements, systems
from benchmarks.scenarios import peers


@pytest.mark.parametrize(
    ("floor", "ours", "baseline", "shown"),
    [
        (1.3, 260, [400], "1.30 2.00 - 0.65 1.3 2.0 ok"),
        (1.3, 250, [], "1.25 - - - 1.3 2.0 BELOW"),
        (None, 100, [100], "0.50 0.50 - 1.00 baseline 2.0 ok"),
        (None, 360, [400], "1.80 2.00 - 0.90 baseline 2.0 BELOW"),
        (None, 100, [], "0.50 - - - baseline 2.0 -"),
    ],
)
def test_the_median_is_judged_against_the_loads_peer_or_else_the_baseline(floor, ours, baseline, shown, capsys):
    rates = {"wheelsched": [1, ours, 9_000], "BullMQ": [1, 200, 200], "Graphile Worker": [9_000]} | (
        {"baseline": baseline} if baseline else {}
    )
    missed = peers.report_ratios([peers.Load("mail", None, "BullMQ", floor, 2.0)], {"mail": rates})
    (row,) = [line.split() for line in capsys.readouterr().out.splitlines() if "mail" in line]
    assert (row, missed) == (["mail", "BullMQ", *shown.split()], shown.count("BELOW"))


@pytest.mark.parametrize(("ours", "verdict"), [(104, "BELOW"), (106, "ok")])
def test_a_floor_can_ask_for_a_gain_over_the_baseline(ours, verdict, capsys):
    load = peers.Load("mail", None, "BullMQ", None, 2.0, gain=1.05)
    peers.report_ratios([load], {"mail": {"wheelsched": [ours], "baseline": [100], "BullMQ": [200]}})
    (row,) = [line.split() for line in capsys.readouterr().out.splitlines() if "mail" in line]
    assert row[-3:] == ["baseline+5%", "2.0", verdict]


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
    ours = systems.all_systems()[systems.OURS]
    with ours.server() as url:
        with measurements.running_worker(ours, url, 25) as worker:
            produced = measurements.enqueue(ours, url, 25, 10, 0)
            worked = measurements.wait_result(ours, worker)
        assert produced["start_s"] < worked["last_start_s"] <= worked["end_s"]
        assert measurements.measure_enqueue(ours, url, jobs=7, batch=1) > 0  # it fails unless exactly these 7 jobs are unfinished


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.soak
def test_the_sdk_driver_stores_every_call_of_delay_and_delay_async():
    ours = systems.all_systems()[systems.OURS]
    with ours.server() as url:
        assert measurements.enqueue(ours, url, 70, 1, 0, "delay_async")["unfinished"] == 70
    with ours.server() as url:
        assert measurements.measure_in_turn(ours, url, jobs=10, command="delay") > 0  # it fails unless exactly these jobs are stored
