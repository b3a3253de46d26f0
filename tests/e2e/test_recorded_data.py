"""The directories and backups that each release recorded open, read as they did, and go on working."""

from __future__ import annotations

import json
import os
import shutil
import time
from urllib.parse import urlencode

import pytest
import yaml
from http_calls import wait_until

from tests.formats.fixtures import CLUSTER_GROUPS, RECORDED, set_clock, single_node, three_nodes, unpack
from tests.formats.story import ADMIN, BLOB, LARGE_RESULT, Caller
from wheelsched.core.blob_refs import media_type_of
from wheelsched.core.instants import format_instant, parse_instant
from wheelsched.model.formats import NEWEST_FORMAT

pytest.register_assert_rewrite("tests.formats.checks_9")

from tests.formats import checks_9  # noqa: E402

SOURCES = [(version, source) for version in RECORDED for source in ("directory", "backup", "continuous")[: 3 if version >= 3 else 2]]
# CI opens every directory and backup, and runs each later stage once for each format. `make release-check` runs more combinations.
IS_THOROUGH = bool(os.environ.get("WHEELSCHED_TEST_ALL"))
HOUR_MS, DAY_MS = 3_600_000, 86_400_000
# These are computed from the clock, from memory or from today's time zone data, or they are prose.
NOT_STORED = {
    *("next_cursor", "oldest_ready_age_s", "lateness", "waiting_workers", "last_claim_at", "starts_per_s", "empty_in_s", "trouble"),
    *("next_runs", "next_runs_local", "warnings", "words", "time_zone_data", "lease_expires_at", "lag_s", "last_used_at"),
}


def differences(then, now, where):
    """Yield each recorded value that differs today. New fields are allowed."""
    if isinstance(then, dict) and isinstance(now, dict):
        for name in then.keys() - NOT_STORED:
            yield from differences(then[name], now.get(name, "missing"), f"{where} {name}")
    elif isinstance(then, list) and isinstance(now, list) and len(then) == len(now):
        for index, (old, new) in enumerate(zip(then, now, strict=True)):
            yield from differences(old, new, f"{where} {index}")
    elif then != now:
        yield f"{where}: {str(then)[:200]} became {str(now)[:200]}"


def without_later_writes(answer):
    """Leave out what was written after the recorded reads: the last jobs, and the audit record of the backup."""
    for name, is_later in (("jobs", "queue"), ("queues", "name")):
        if isinstance(answer.get(name), list):
            answer[name] = [item for item in answer[name] if item[is_later] != "last"]
    if "entries" in answer:
        answer["entries"] = [entry for entry in answer["entries"] if "backup" not in entry["action"]]
    return answer


def feed_differences(api, path, then):
    """A page of the feed leaves out a group that is changing its leader, as groups do after a start, so read until it is complete."""
    give_up = time.monotonic() + 60
    while (found := list(differences(then, api.ok("GET", path), path))) and time.monotonic() < give_up:
        time.sleep(0.2)
    return found


def check_reads(api, story, *, is_restored):
    found = []
    for path, then in story["answers"].items():
        if path.startswith("/v1/events"):
            if not is_restored:  # a restored cluster has a new feed, and rejects old cursors
                found += feed_differences(api, path, then)
            continue
        now = without_later_writes(api.ok("GET", path))
        if path == "/v1/tenants":
            then = {"tenants": [{name: value for name, value in tenant.items() if name != "usage"} for tenant in then["tenants"]]}
        found += differences(then, now, path)
    assert found == []
    if not is_restored:
        assert [api.ok("GET", f"/v1/jobs/{job_id}")["payload"] for job_id in story["last"]] == list(range(20))


def check_bulk_actions_match_the_lists(api):
    """Call this before any change, because a group's first event would hide a fault in how its converted history is read."""
    for verb, wanted in (("redrive", {"queue": "dead", "status": "DEAD"}), ("cancel", {"queue": "retrying", "status": "RETRYING"})):
        listed = api.ok("GET", f"/v1/jobs?{urlencode(wanted)}")["jobs"]
        counted = api.ok("POST", f"/v1/jobs:{verb}", {"filter": wanted | {"status": [wanted["status"]]}, "dry_run": True})
        assert counted["matched"] == len(listed) > 0, verb


def check_keys_replay(api, held):
    for sent in held["replays"]:
        status, answer = api.call("POST", sent["path"], sent["body"].encode(), sent["key"])
        assert status == 200, (sent["path"], answer)
        if sent["key"]:
            name = "job_id" if "job_id" in answer else "schedule_id"
            assert answer[name] == sent["answer"][name]
            changed = json.loads(sent["body"]) | ({"payload": "other"} if name == "job_id" else {"overlap": "forbid"})
            assert api.call("POST", sent["path"], changed, sent["key"])[0] == 422
        else:
            expected = [(200, item["job"]["job_id"]) for item in sent["answer"]["results"]]
            assert [(item["status"], item["job"]["job_id"]) for item in answer["results"]] == expected
    assert api.call("POST", "/v1/jobs", {"queue": "dead", "payload": 0}, "dead-0")[1]["code"] == "job-finished"
    for name, body in held["puts"].items():
        # Before format 8, a schedule did not record which options it was given. Only that makes the first PUT a new version.
        before, after = api.ok("GET", f"/v1/schedules/{name}"), api.ok("PUT", f"/v1/schedules/{name}", body)
        assert api.ok("PUT", f"/v1/schedules/{name}", body)["version"] == after["version"] <= before["version"] + 1
        assert without_record_of_options(after) == without_record_of_options(before)


def without_record_of_options(schedule):
    template = {name: value for name, value in schedule["job_template"].items() if name not in ("retry", "timeout_s", "tasks")}
    return {name: schedule.get(name) for name in ("schedule_id", "cron", "every_s", "anchor_at", "next_runs", "paused")} | template


def check_work_goes_on(api, held):
    assert [api.end(job, "succeeded")["status"] for job in held["leases"]] == ["SUCCEEDED"] * 3
    (capped,) = api.ok("POST", "/v1/queues/capped:claim", {"max": 5, "wait_s": 30})["jobs"]
    assert capped["schedule"] == "capped"
    api.end(api.claim("single")[0], "succeeded")
    assert api.claim("single")[0]["schedule"] == "single"  # the buffered run
    assert api.ok("POST", "/v1/queues/stopped:claim", {})["jobs"] == []
    api.ok("POST", "/v1/queues/stopped:resume")
    assert api.claim("stopped")[0]["payload"] == "waits for a resume"
    api.ok("POST", f"/v1/jobs/{held['dead']}:redrive")
    assert held["dead"] in [job["job_id"] for job in api.claim("dead", 2)]
    if "flow" in held:
        for task in ("load", "report"):
            api.end(api.claim(task)[0], "succeeded")
        assert api.ok("GET", f"/v1/jobs/{held['flow']}")["status"] == "SUCCEEDED"
    if "ordered" in held:
        for job_id in held["ordered"]:
            (job,) = api.ok("POST", "/v1/queues/ordered:claim", {"max": 5, "wait_s": 30})["jobs"]
            assert job["job_id"] == job_id
            api.end(job, "succeeded")
        kept = api.ok("POST", "/v1/jobs", {"queue": "reminders", "job_key": "user-1", "on_conflict": "keep"})
        assert (kept["job_id"], kept["payload"]) == (held["reminder"], "kept")
        api.end(api.claim("ship")[0], "fatal_failure", error="out of stock")
        api.end(api.claim("refund")[0], "succeeded")
        assert api.ok("GET", f"/v1/jobs/{held['failing_flow']}")["status"] == "DEAD"
    if "parents" in held:
        check_fan_outs_go_on(api, held["parents"])
        attempt = f"/v1/attempts/{held['acknowledged']['lease_token']}"
        api.ok("POST", f"{attempt}:checkpoint", {"state": "charged"})
        api.ok("POST", f"{attempt}:release", {"log": [{"message": "before", "number": 1}, {"message": "after", "number": 2}]})
        job = api.ok("GET", f"/v1/jobs/{held['acknowledged']['job_id']}")
        assert (job["status"], job["checkpoint"]) == ("DEAD", "charged")
        (log,) = api.ok("GET", f"/v1/jobs/{job['job_id']}/logs")["attempts"]
        assert [line["message"] for line in log["lines"]] == ["before", "after"]
    if "numbered" in held:
        assert api.ok("GET", f"/v1/blobs/{api.claim('large')[0]['payload_ref']}").encode() == BLOB
        for number, kept in ((4, 5), (6, 6)):
            api.save_checkpoint(held["numbered"], number)
            assert api.ok("GET", f"/v1/jobs/{held['numbered']['job_id']}")["checkpoint"] == kept
    if "ledger" in held:
        api.end(held["holders"]["bob"], "succeeded")
        check_key_runs_in_order(api, held["ledger"]["bob"][1:])  # Ada's retry still holds her key.
        turns = []
        for _ in range(22):
            turns.append(api.claim("fair")[0]["job_key"])
            if not {"small", "tiny"} <= set(turns):
                time.sleep(0.25)  # Nodes report their waiting keys this often, and the whole backlog could be claimed between two reports.
        assert {"small", "tiny"} <= set(turns[:-2]), turns  # Without fair turns, these would be the last two.
    if "spread" in held:
        held["spread"].append(api.create("spread", job_key="ada"))
        assert api.ok("POST", "/v1/queues/spread:claim", {})["jobs"] == []  # The new job waits behind the spread too.
    if "retained" in held:
        check_options_hold(api, held)
        check_keys_and_parents_hold(api, held)
        check_deleted_runs_and_schedules_are_remembered(api, held)
    if "waiter" in held:
        checks_9.check_work_goes_on(api, held)


def delay_after_a_failure_s(api, claimed):
    api.end(claimed, "retryable_failure", error="try later")
    path = f"/v1/jobs/{claimed['job_id']}"
    ended_at = api.ok("GET", f"{path}/attempts")["attempts"][-1]["ended_at"]
    return round((parse_instant(api.ok("GET", path)["next_attempt_at"]) - parse_instant(ended_at)) / 1_000)


def check_options_hold(api, held):
    assert delay_after_a_failure_s(api, api.claim("growing")[0]) == 700
    assert delay_after_a_failure_s(api, held["defaulted"]) == 90_000
    assert json.loads(api.ok("GET", f"/v1/jobs/{held['large_result']}/result")) == LARGE_RESULT
    typed = api.claim("typed")[0]["payload_ref"]
    assert media_type_of(typed) == "text/csv" and api.ok("GET", f"/v1/blobs/{typed}") == "a,b"
    if "bulk" in held:
        assert api.ok("POST", "/v1/jobs:cancel", held["bulk"])["changed"] == 6  # A repeated request reads the stored tally.


def check_keys_and_parents_hold(api, held):
    api.ok("POST", f"/v1/jobs/{held['successor']}:run")
    api.end(api.claim("replaced")[0], "succeeded")
    assert api.end(held["replaced"], "retryable_failure", error="try later")["status"] == "CANCELLED"
    api.end(api.claim("strict-children")[0], "succeeded")
    error = wait_until(lambda: api.ok("GET", f"/v1/jobs/{held['strict_parent']}").get("last_error"), timeout_s=60)
    assert error["code"] == "children_failed"
    api.end(held["stopping_child"], "cancelled")
    wait_until(lambda: api.call("GET", f"/v1/jobs/{held['stopping_child']['job_id']}")[0] == 404, timeout_s=60)
    assert api.call("POST", f"/v1/jobs/{held['task_of_cancelled_flow']}:redrive")[0] == 409


def check_deleted_runs_and_schedules_are_remembered(api, held):
    for again, created in ((False, 0), (True, 1)):
        counts = api.ok("POST", "/v1/schedules/local:backfill", held["backfill"] | {"again": again, "dry_run": True})
        assert (counts["created"], counts["existing"]) == (created, 2 - created)
    for _ in range(2):
        (run,) = api.ok("POST", "/v1/queues/retired:claim", {"max": 5, "wait_s": 30})["jobs"]
        api.end(run, "succeeded")


def check_key_runs_in_order(api, job_ids, queue="ledger"):
    for job_id in job_ids:
        (job,) = api.ok("POST", f"/v1/queues/{queue}:claim", {"max": 5, "wait_s": 30})["jobs"]
        assert job["job_id"] == job_id
        api.end(job, "succeeded")
    assert api.ok("POST", f"/v1/queues/{queue}:claim", {})["jobs"] == []


def check_fan_outs_go_on(api, parents):
    for number in (2, 3):  # the first of these exists already
        api.create("open-children", f"child-{number}", parent=parents["open"], payload=number)
    api.ok("POST", f"/v1/jobs/{parents['open']}:close")
    for stage, unfinished, succeeded in (("open", 2, 3), ("closed", 1, 2), ("due", 0, 2)):
        for child in api.claim(f"{stage}-children", unfinished):
            assert api.ok("POST", f"/v1/queues/{stage}-parent:claim", {})["jobs"] == []
            api.end(child, "succeeded")
        (parent,) = api.claim(f"{stage}-parent")
        assert [parent["children"][name] for name in ("succeeded", "dead", "unfinished")] == [succeeded, 1, 0]
        api.end(parent, "succeeded")


def check_timers_fired_once(api, held):
    later = api.claim("later", held["later"])
    assert len({job["job_id"] for job in later}) == held["later"] and {job["attempt"] for job in later} == {1}
    assert api.ok("POST", "/v1/queues/later:claim", {})["jobs"] == []
    assert api.claim("retrying")[0]["attempt"] == 2
    if "ordered" in held:
        assert api.claim("snoozed")[0]["attempt"] == 1
    if "parents" in held:
        (resumed,) = api.claim("resumed")
        assert (resumed["attempt"], resumed["checkpoint"]) == (2, {"row": 50})
        assert api.end(resumed, "retryable_failure", error="still full")["status"] == "RETRYING"
        assert api.claim("resting")[0]["payload"] == "waits for the pause to end"
        assert api.claim("debounced")[0]["payload"] == "kept"
    if "ledger" in held:
        check_key_runs_in_order(api, held["ledger"]["ada"])
    if "spread" in held:
        check_key_runs_in_order(api, held["spread"], "spread")
    if "retained" in held:
        assert delay_after_a_failure_s(api, api.claim("exact")[0]) == 4_000
        assert delay_after_a_failure_s(api, api.claim("growing")[0]) == 2_100
        assert api.claim("changed")[0]["payload"] == "new"
        assert {job["labels"]["task"] for job in api.claim("shared-key", 2)} == {"index", "preview"}
        assert parse_instant(api.claim("local")[0]["scheduled_for"]) == parse_instant("2027-01-05T10:00:00Z")
    if "waiter" in held:
        checks_9.check_timers_fired_once(api, held)
    if "rewound" in held:
        assert api.claim("rewound")[0]["job_id"] == held["rewound"]
    assert api.claim("hourly")[0]["payload"] == {"n": 1}
    runs = [run["scheduled_for"] for run in api.ok("GET", "/v1/schedules/hourly/runs")["jobs"]]
    assert len(runs) == len(set(runs)) >= 2
    for name in held["puts"]:
        api.ok("DELETE", f"/v1/schedules/{name}")


def check_applications_finish(api, held):
    programs = {
        "parents": "application.py",
        "numbered": "application_4.py",
        "ledger": "application_5.py",
        "spread": "application_6.py",
        "lines": "application_7.py",
        "waiter": "application_9.py",
    }
    for added_with_it, program in programs.items():
        if added_with_it in held:
            api.run_application("finish", program=program)


def check_purged(api, held):
    wait_until(lambda: not api.ok("GET", "/v1/jobs?queue=mail")["jobs"], timeout_s=90, every_s=0.2)
    assert {api.call("GET", f"/v1/jobs/{job_id}")[0] for job_id in held["finished"]} == {404}
    if "retained" in held:
        wait_until(lambda: not api.ok("GET", "/v1/jobs?queue=retained")["jobs"], timeout_s=90, every_s=0.2)
        statuses = {name: api.call("GET", f"/v1/jobs/{job_id}")[0] for name, job_id in held["retained"].items()}
        assert statuses == {"shorter": 404, "dead": 404, "longer": 200}
    if "waiter" in held:
        checks_9.check_purged(api, held)


def check_formats(api):
    def formats():
        cluster = api.ok("GET", "/v1/cluster")
        return {cluster["format"], *(group["format"] for group in cluster["groups"])}

    wait_until(lambda: formats() == {NEWEST_FORMAT}, timeout_s=60, every_s=0.1)


def add_blobs(recorded):
    """Before 0.10.0, a one-off backup lacked a single node's blobs, so the manual says to copy them into it."""
    if (recorded / "n1/blobs").exists():
        shutil.copytree(recorded / "n1/blobs", recorded / "backup/blobs", dirs_exist_ok=True)


def restore(call, backup, config):
    location = backup.as_uri() if backup.name == "continuous" else str(backup)
    for command in (("verify", location), ("restore", location, "-c", config, "--no-hold")):
        code, out, error = call(*command)
        assert code == 0, out + error


@pytest.mark.parametrize(("format_version", "source"), SOURCES)
def test_a_single_node(format_version, source, tmp_path, call):
    story = unpack(format_version, "single", tmp_path / "recorded")
    folder, held = tmp_path / ("recorded" if source == "directory" else "restored"), story["held"]
    node = single_node(folder, arguments=("--clock", "virtual", "--clock-start", format_instant(story["ended_ms"])))
    if source == "backup":
        add_blobs(tmp_path / "recorded")
    if source != "directory":
        config = tmp_path / "node.yaml"
        config.write_text(yaml.safe_dump({"cluster": {"group_count": 8}, "node": {"data_dir": str(node.data_dir)}}))
        restore(call, tmp_path / "recorded" / source, config)
    try:
        api = Caller(node.start())
        check_formats(api)
        check_reads(api, story, is_restored=source != "directory")
        check_bulk_actions_match_the_lists(api)
        if "token" in held:
            assert Caller(node.url, held["token"]).call("GET", "/v1/queues")[0] == 200
        check_keys_replay(api, held)
        check_work_goes_on(api, held)
        api.ok("POST", "/v1/clock:advance", {"by_s": 7_200})
        check_timers_fired_once(api, held)
        if "waiter" in held:
            checks_9.check_single_node_deletes(api, held, node.data_dir)
        # A restore copies the applications' payloads as it does any other, and the test of a split runs them after one.
        if source == "directory" or (IS_THOROUGH and format_version == RECORDED[-1]):
            check_applications_finish(api, held)
        api.ok("POST", "/v1/clock:advance", {"by_s": 3 * 86_400})
        check_purged(api, held)
    finally:
        node.kill()
    assert node.log_faults() == []


@pytest.mark.parametrize(("format_version", "source"), SOURCES)
def test_three_nodes(format_version, source, tmp_path, call):
    """In the recorded directories, n1 is far behind the others."""
    story = unpack(format_version, "cluster", tmp_path / "recorded")
    cluster, held = three_nodes(tmp_path / ("recorded" if source == "directory" else "restored")), story["held"]
    if source != "directory":
        restore(call, tmp_path / "recorded" / source, cluster.file)
    api = Caller(cluster.nodes["n1"].url)

    def start_at(now_ms):
        cluster.kill()
        set_clock([cluster.clock_file(name) for name in cluster.names], now_ms)
        cluster.start()

    def wait_until_replicated():
        wait_until(lambda: {replica["lag"] for group in api.ok("GET", "/v1/cluster")["groups"] for replica in group["replicas"]} == {0})

    try:
        start_at(story["ended_ms"])
        check_formats(api)
        check_reads(api, story, is_restored=source != "directory")
        check_bulk_actions_match_the_lists(api)
        check_keys_replay(api, held)
        check_work_goes_on(api, held)
        if source == "directory":
            wait_until_replicated()
        # Moving a cluster's clock takes a restart. Format 0 is included because its directories have just been converted.
        if source == "directory" and (IS_THOROUGH or format_version in (0, RECORDED[-1])):
            start_at(story["ended_ms"] + 2 * HOUR_MS)
            check_timers_fired_once(api, held)
            if IS_THOROUGH and format_version == RECORDED[-1]:
                check_applications_finish(api, held)
            for node in cluster.nodes.values():  # Otherwise they would delete nothing until they have run for as long as the next leap.
                node.environment["FORKED_NODE_PATCH"] += "\nfrom wheelsched.runtime import trusted_time; trusted_time.STEP_MS_MAX = 2**40"
            start_at(story["ended_ms"] + 3 * DAY_MS + 5 * 60_000)
            check_purged(api, held)
        assert len(api.ok("GET", "/v1/cluster")["groups"]) == CLUSTER_GROUPS + 1
    finally:
        cluster.kill()
    assert [fault for node in cluster.nodes.values() for fault in node.log_faults()] == []


@pytest.mark.parametrize("source", [pytest.param("directory", marks=pytest.mark.soak), "backup"])
def test_the_data_of_dev_is_split_into_32_groups_on_three_nodes(source, tmp_path, call, monkeypatch):
    """The backup is either the recorded one, or a new one of the recorded directory."""
    story = unpack(RECORDED[-1], "single", tmp_path / "recorded")
    backup, held = tmp_path / "recorded/backup", story["held"]
    story["answers"] = {
        path: answer for path, answer in story["answers"].items() if "cursor=" not in path
    }  # they belong to the old cluster
    held.pop("bulk", None)  # and so does its cursor
    if source == "directory":
        backup = tmp_path / "new-backup"
        node = single_node(tmp_path / "recorded", arguments=("--clock", "virtual", "--clock-start", format_instant(story["ended_ms"])))
        try:
            check_formats(Caller(node.start()))
            monkeypatch.setenv("WHEELSCHED_TOKEN", ADMIN)
            code, out, error = call("backup", backup, "--url", node.url)
            assert code == 0, out + error
        finally:
            node.kill()
    cluster = three_nodes(tmp_path / "restored", group_count=32)
    add_blobs(tmp_path / "recorded")
    restore(call, backup, cluster.file)
    api = Caller(cluster.nodes["n1"].url)
    try:
        set_clock([cluster.clock_file(name) for name in cluster.names], story["ended_ms"])
        cluster.start()
        check_formats(api)
        assert len(api.ok("GET", "/v1/cluster")["groups"]) == 33
        check_reads(api, story, is_restored=True)
        assert Caller(cluster.nodes["n2"].url, held["token"]).call("GET", "/v1/queues")[0] == 200
        check_keys_replay(api, held)
        check_work_goes_on(api, held)
        cluster.kill()
        set_clock([cluster.clock_file(name) for name in cluster.names], story["ended_ms"] + 2 * HOUR_MS)
        cluster.start()
        check_timers_fired_once(api, held)
        check_applications_finish(api, held)
    finally:
        cluster.kill()
    assert [fault for node in cluster.nodes.values() for fault in node.log_faults()] == []


def test_a_format_0_backup_is_not_split(tmp_path, call):
    unpack(0, "single", tmp_path / "recorded")
    cluster = three_nodes(tmp_path / "restored", group_count=32)
    with pytest.raises(AssertionError, match=r"cannot be split into more groups; restore it with cluster\.group_count: 8"):
        restore(call, tmp_path / "recorded/backup", cluster.file)
    assert not (tmp_path / "restored/n1").exists()
