"""The particular rules for tokens that are restricted to queues. `test_queue_restrictions.py` has the pass over all routes."""

from __future__ import annotations

import asyncio

import pytest

from tests.integration.tenants.two_queues import CONTENT, MARKER, SEARCHED, TEXT, TwoQueues, open_cluster
from wheelsched.core.ids import format_token, group_of, parse_job_id
from wheelsched.core.settings import SettingsError
from wheelsched.runtime.config import load_settings
from wheelsched.services.jobs import linked_jobs

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


async def test_a_token_for_all_of_a_flows_queues_sees_and_controls_it(tmp_path):
    async with open_cluster(tmp_path, 3) as cluster:
        team = await (await TwoQueues(cluster).open()).fill()
        token, flow = await team.token("orders", "pay*"), f"/v1/jobs/{team.jobs['dead flow']}"
        assert TEXT in (await team.ok("GET", flow, token=token))["last_error"]["message"]
        assert len((await team.ok("GET", f"/v1/jobs?queue=orders&error={SEARCHED}", token=token))["jobs"]) == 1
        assert (await team.ok("POST", f"{flow}:redrive", token=token))["status"] == "RUNNING"
        await team.ok("POST", "/v1/schedules/ours/runs", token=token)
        await team.ok("POST", f"/v1/attempts/{team.leases[0]}:complete", {"outcome": "succeeded"}, token)
        await team.ok("DELETE", f"/v1/jobs/{team.jobs['our parent']}", token=token)


async def test_a_token_cannot_redrive_a_parent_whose_dead_child_is_in_another_queue(tmp_path):
    async with open_cluster(tmp_path, 1) as cluster:
        team = await TwoQueues(cluster).open()
        parent = (await team.ok("POST", "/v1/jobs", {"queue": "orders", "wait_for_children": True}))["job_id"]
        await team.ok("POST", "/v1/jobs", {"queue": "payroll", "parent": parent})
        await team.ok("POST", f"/v1/jobs/{parent}:close")
        (child,) = (await team.ok("POST", "/v1/queues/payroll:claim", {"wait_s": 1}))["jobs"]
        await team.ok("POST", f"/v1/attempts/{child['lease_token']}:complete", {"outcome": "fatal_failure"})
        await asyncio.sleep(1)
        for queues, status in ((["orders"], 403), (["orders", "payroll"], 200)):
            assert (await team.call("POST", f"/v1/jobs/{parent}:redrive", token=await team.token(*queues))).status == status


async def test_children_with_a_key_do_not_hide_their_parent_from_the_check_of_a_replacement(tmp_path, monkeypatch):
    monkeypatch.setattr(linked_jobs, "REPLACED_JOBS_MAX", 2)
    async with open_cluster(tmp_path, 1) as cluster:
        team, job = await TwoQueues(cluster).open(), {"queue": "orders", "job_key": "acme"}
        parent = (await team.ok("POST", "/v1/jobs", job | {"wait_for_children": True}))["job_id"]
        for child in (job, job, {"queue": "payroll"}):
            await team.ok("POST", "/v1/jobs", child | {"parent": parent})
        assert (await team.call("POST", "/v1/jobs", job | {"on_conflict": "replace"}, await team.token("orders"))).status == 403


async def test_a_summary_of_dead_letters_is_not_shared_with_a_narrower_token(tmp_path):
    async with open_cluster(tmp_path, 1) as cluster:
        team = await (await TwoQueues(cluster).open()).fill()
        narrow, path = await team.token("orders"), "/v1/dead-letters?queue=orders"
        (whole,) = [group for group in (await team.ok("GET", path))["groups"] if MARKER in group["error"]]
        (hidden,) = [group for group in (await team.ok("GET", path, token=narrow))["groups"] if group["error"] is None]
        for group, count in ((whole, 0), (hidden, 1)):
            page = await team.ok("GET", f"/v1/jobs?queue=orders&error_group={group['error_group']}", token=narrow)
            assert len(page["jobs"]) == count


async def test_a_lease_shows_a_worker_no_more_than_its_token_may_see(tmp_path):
    async with open_cluster(tmp_path, 1) as cluster:
        team = await (await TwoQueues(cluster).open()).fill()
        token, lease = await team.token("orders", scopes=["work"]), {"Wheelsched-Lease": team.leases[0]}
        responses = [await team.call("GET", f"/v1/jobs/{job_id}", token=token, headers=lease) for job_id in team.jobs.values()]
        assert {called.status for called in responses} == {200, 403, 404}
        assert MARKER not in repr(responses)


async def test_a_step_shows_the_payload_that_it_inherits_and_its_worker_continues_the_flow(tmp_path):
    async with open_cluster(tmp_path, 3) as cluster:
        team = await TwoQueues(cluster).open()
        await team.create("flow", {"queue": "payments", "payload": TEXT, "tasks": {"orders": {}, "payments": {"after": ["orders"]}}})
        token = await team.token("orders")
        (step,) = (await team.ok("POST", "/v1/queues/orders:claim", {"wait_s": 5}, token))["jobs"]
        assert step["payload"] == (await team.ok("GET", f"/v1/jobs/{step['job_id']}", token=token))["payload"] == TEXT
        await team.ok("POST", f"/v1/attempts/{step['lease_token']}:complete", {"outcome": "succeeded"}, token)
        await team.finish("next step", "succeeded")


async def test_a_repeated_create_does_not_show_a_schedule_that_has_moved_to_another_queue(tmp_path):
    async with open_cluster(tmp_path, 1) as cluster:
        team = await TwoQueues(cluster).open()
        body = {"name": "daily", "cron": "0 0 * * *", "job_template": {"queue": "orders"}}
        request = ("POST", "/v1/schedules", body, await team.token("orders"), {"Idempotency-Key": "first"})
        await team.ok(*request)
        await team.ok("PATCH", "/v1/schedules/daily", {"job_template": {"queue": "payments", **CONTENT}})
        called = await team.call(*request)
        assert called.status == 409 and MARKER not in called.text


async def test_a_rejection_names_the_remedy_and_spares_the_other_items(tmp_path):
    async with open_cluster(tmp_path, 3) as cluster:
        team = await (await TwoQueues(cluster).open()).fill()
        token, lease = await team.token("orders"), await team.claim("own", "orders")
        called = await team.call("POST", f"/v1/jobs/{team.jobs['succeeded flow']}:clear", {"tasks": ["pay"]}, token)
        assert called.status == 403 and "a token for all the queues" in called.json["detail"]
        assert (await team.call("DELETE", f"/v1/jobs/{team.jobs['their flow']}", token=token)).status == 404
        leases = [{"token": each} for each in (team.leases[0], lease, format_token(bytes(16), 1, 1))]
        for verb, field in (("heartbeat", "heartbeats"), ("acknowledge", "acknowledgements"), ("complete", "completions")):
            items = [each | {"outcome": "succeeded"} for each in leases] if verb == "complete" else leases
            results = (await team.ok("POST", f"/v1/attempts:{verb}", {field: items}, token))["results"]
            assert [result["status"] for result in results] == [403, 200, 409]
        plain = await team.create("plain", {"queue": "orders", "delay_s": 60})
        result = await team.ok("POST", "/v1/jobs:cancel", {"job_ids": [plain, team.jobs["running flow"]]}, token)
        assert (result["changed"], result["refused"]) == (1, {"forbidden": 1})


def test_the_rules_cannot_be_turned_off():
    assert load_settings(None, overrides={"auth.strict_queues": True})
    with pytest.raises(SettingsError, match="remove the setting, and give each program a token for all the queues that it uses"):
        load_settings(None, overrides={"auth.strict_queues": False})


async def test_a_leader_that_does_not_respond_fails_only_its_own_leases(tmp_path):
    async with open_cluster(tmp_path, 3) as cluster:
        team = await TwoQueues(cluster).open()
        token, job_id = await team.token("orders"), await team.create("own", {"queue": "orders"})
        lease, group_count = await team.claim("own", "orders"), cluster.face(team.node_ids[0]).leaders.group_count
        team.node_ids = [cluster.leader_of(group_of(parse_job_id(job_id), group_count))]
        candidates = (bytes([number]) * 16 for number in range(256))
        elsewhere = next(each for each in candidates if cluster.leader_of(group_of(each, group_count)) not in team.node_ids)

        async def never_respond(*_):
            await asyncio.Event().wait()

        cluster.face(team.node_ids[0]).selections.look_up = never_respond
        beats = [{"token": format_token(elsewhere, 1, 1)}, {"token": lease}]
        results = (await team.ok("POST", "/v1/attempts:heartbeat", {"heartbeats": beats}, token))["results"]
        assert [result["status"] for result in results] == [503, 200]


async def test_a_parent_can_be_cancelled_if_its_children_can_be_checked(tmp_path, monkeypatch):
    monkeypatch.setattr(linked_jobs, "CHILDREN_CHECKED_MAX", 150)
    async with open_cluster(tmp_path, 1) as cluster:
        team = await TwoQueues(cluster).open()
        token = await team.token("orders")
        for queues, cause in (
            (["orders"] * 150, ""),
            (["orders"] * 151, "too many children"),
            (["orders"] * 149 + ["payments"], "child in"),
        ):
            parent = await team.create("parent", {"queue": "orders", "wait_for_children": True})
            await team.ok("POST", "/v1/jobs:batch", {"jobs": [{"queue": queue, "parent": parent} for queue in queues]})
            await team.ok("POST", f"/v1/jobs/{parent}:close", token=token)
            called = await team.call("DELETE", f"/v1/jobs/{parent}", token=token)
            assert called.status == (403 if cause else 200) and cause in called.text


@pytest.mark.parametrize("node_count", [1, 3])
async def test_a_blob_is_open_until_it_is_used_and_then_only_to_the_queues_that_use_it(tmp_path, node_count):
    def uses(blob):
        later, mixed = {"delay_s": 9_000}, {"mail": {}, "pay": {"queue": "payments", "after": ["mail"], **blob}}
        yield "POST", "/v1/jobs", {"queue": "payments", **later, **blob}
        yield "POST", "/v1/jobs", {"queue": "payments", **later, **blob, "tasks": {"payments": {}}}
        yield "POST", "/v1/jobs", {"queue": "orders", **later, "tasks": mixed}
        yield "PUT", "/v1/schedules/plain", {"job_template": {"queue": "payments", **blob}}
        yield "PUT", "/v1/schedules/flow", {"job_template": {"queue": "orders", "tasks": mixed}}

    async def statuses(blob):
        return [(await team.call("GET", f"/v1/blobs/{blob['payload_ref']}", token=token)).status for token in tokens]

    async with open_cluster(tmp_path, node_count) as cluster:
        team = await TwoQueues(cluster).open()
        tokens = [await team.token(queue) for queue in ("orders", "payments")]
        for number in range(len(list(uses({})))):
            blob = {"payload_ref": (await team.ok("POST", "/v1/blobs", TEXT, tokens[1]))["payload_ref"]}
            assert await statuses(blob) == [200, 200]
            await team.ok(*list(uses(blob))[number])
            assert await statuses(blob) == [404, 200], number
            await team.create("shared", {"queue": "orders", **blob})
            assert await statuses(blob) == [200, 200], number
