"""Every `set` command keeps, and accepts, all that it was not asked to change."""

import asyncio
import json
import re
import shlex

import pytest
import pytest_asyncio

from tests.harness.serving import serving

pytestmark = pytest.mark.slow

TENANT = "--weight 2 --max-concurrency 0 --creates-per-s 5 --max-pending 7 --max-stored-bytes 900"
TENANT += " --max-due-per-minute 20000 --reject-credentials"
QUEUE = "--max-concurrency 3 --rate 1/h --lease 7s --weights 5,3,1 --retry 24h,2s,9s --retry-on 404 --private --late-after 5m"
WORK = "--label task=send --label a=1 --window 30s"
TASK = "--payload [1] --backoff 3s --max-backoff 9s --timeout 7s --start-deadline 1h"
KINDS = {
    "attempts": f"{TASK} --max-attempts 4",
    "period": f"{TASK} --retry-for 2h",
    "exact": f"{TASK} --backoff-factor 1.5 --no-backoff-jitter",
    "callback": "--callback https://example.test/a --method PUT --header X-A=1 --secret-header X-B=b --body text --retry-on 404",
    "get": "--callback https://example.test/a --method GET",
    "flow": """--payload [1] --tasks '{a: {retry: {for_s: 60}}, b: {after: [a], queue: other, payload: null}}'""",
}
SCHEDULE = "--every 1h --anchor 2027-01-01T00:10:00Z --jitter 5s --missed run_all --starting-deadline 1h --max-concurrency 2 --paused"


@pytest_asyncio.fixture
async def run(call):
    async with serving() as api:

        async def command(line, as_json=True):
            url = f"http://127.0.0.1:{api.server.port}"
            code, out, err = await asyncio.to_thread(call, *shlex.split(line), "--url", url, *["--json"] * as_json)
            assert code == 0, (line, out, err)
            out = re.sub(r"(?m)^\d{4}-.*\n", "", out)  # the node logs to the same stream
            return json.loads(out) if as_json else out

        yield command


def flattened(document, prefix=""):
    found = {}
    for name, value in document.items():
        found |= flattened(value, f"{prefix}{name}.") if isinstance(value, dict) else {prefix + name: value}
    return found


async def changed_by(run, noun, name, options):
    """Run `set`, and return the fields that `get` then shows differently, apart from derived ones."""
    before = flattened(await run(f"{noun} get {name}"))
    await run(f"{noun} set {name} {options}")
    after = flattened(await run(f"{noun} get {name}"))
    derived = {"version", "next_runs", "next_runs_local", "words", "warnings"}
    return {key: after.get(key) for key in {*before, *after} - derived if before.get(key) != after.get(key)}


async def test_tenants_set_changes_only_what_it_is_given_and_put_names_what_it_resets(run):
    assert "warning" not in await run(f"tenants put acme {TENANT}", as_json=False)
    assert await changed_by(run, "tenants", "acme", "--weight 3") == {"settings.weight": 3}
    assert await changed_by(run, "tenants", "acme", "--creates-per-s none") == {"settings.creates_per_s": None}
    assert await changed_by(run, "tenants", "acme", "--no-reject-credentials") == {"settings.reject_credentials": False}
    assert "0 of 7" in await run("tenants list", as_json=False)
    said = await run("tenants put acme --weight 4", as_json=False)
    assert "max_concurrency (was 0), max_pending (was 7)" in said and "weight" not in said


async def test_every_command_takes_exact_retry_delays(run):
    listed = {"delays_s": [5, 60, 900], "max_attempts": 4}
    exact = {"max_attempts": 4, "initial_backoff_s": 10, "factor": 3, "jitter": False}
    job = await run("jobs create q --delay 1h --retry-delays 5s,1m,15m")
    assert job["retry"] == listed
    assert (await run(f"jobs set {job['job_id']} --backoff-factor 3 --no-backoff-jitter"))["retry"] == exact
    await run("schedules put s --queue q --every 1h --max-attempts 4")
    assert (await run("schedules set s --backoff-factor 3 --no-backoff-jitter"))["job_template"]["retry"] == exact
    assert (await run("schedules set s --retry-delays 5s,1m,15m"))["job_template"]["retry"] == listed
    await run("queues set q --retry 9,5s,50s")
    assert (await run("queues set q --retry 4 --retry-delays 5s,1m,15m"))["settings"]["retry"] == listed
    assert (await run("queues set q --backoff-jitter"))["settings"]["retry"] == listed | {"jitter": True}
    flow = await run("schedules put f --queue q --every 1h --tasks '{a: {retry: {delays_s: [+5, 6_0, 900]}}}'")
    assert flow["job_template"]["tasks"]["a"]["retry"] == listed


async def test_queues_set_changes_only_what_it_is_given(run):
    await run(f"queues set q {QUEUE}")
    await run("queues pause q --for 1h --note moving")
    assert await changed_by(run, "queues", "q", "--lease 9s") == {"settings.lease_s": 9}
    assert await changed_by(run, "queues", "q", "--retry 5") == {"settings.retry.max_attempts": 5, "settings.retry.for_s": None}


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("noun", ["jobs", "schedules"])
async def test_jobs_and_schedules_set_change_only_what_they_are_given(run, noun, kind):
    if noun == "jobs":
        name, prefix = (await run(f"jobs create q --delay 1h {WORK} {KINDS[kind]}"))["job_id"], ""
    else:
        name, prefix = (await run(f"schedules put s --queue q {SCHEDULE} {WORK} {KINDS[kind]}"))["name"], "job_template."
        assert await changed_by(run, noun, name, "--every 2h") == {"every_s": 7_200}
        assert await changed_by(run, noun, name, "--starting-deadline 2h") == {"missed_runs.starting_deadline_s": 7_200}
    await run("queues set q --retry 9,5s,50s")
    assert await changed_by(run, noun, name, "--priority bulk") == {f"{prefix}priority": "bulk"}
    assert await changed_by(run, noun, name, "--label b=2") == {f"{prefix}labels.b": "2"}
    if kind != "flow":
        await run(f"{noun} set {name} --max-attempts 3")  # a schedule shows only a policy of its own
        assert await changed_by(run, noun, name, "--backoff 4s") == {f"{prefix}retry.initial_backoff_s": 4}
        changed = await changed_by(run, noun, name, "--timeout 8s")
        assert changed and changed.items() <= {f"{prefix}timeout_s": 8, f"{prefix}target.timeout_s": 8}.items()


async def test_a_schedules_labels_can_be_replaced_or_removed(run):
    await run(f"schedules put s --queue q {WORK}")
    assert (await run("schedules set s --unset labels --label b=2"))["job_template"]["labels"] == {"task": "send", "b": "2"}
    assert (await run("schedules set s --unset labels"))["job_template"]["labels"] == {"task": "send"}


async def test_jobs_set_replaces_or_removes_labels_when_asked(run):
    name = (await run("jobs create q --delay 1h --label a=1"))["job_id"]
    assert (await run(f"jobs set {name} --unset labels --label b=2"))["labels"] == {"b": "2"}
    assert (await run(f"jobs set {name} --unset labels"))["labels"] == {}
