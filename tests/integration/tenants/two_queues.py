"""A tenant whose queues `orders` and `payments` are linked in every possible way, with a marker in all that was written for `payments`."""

from __future__ import annotations

import json
from contextlib import asynccontextmanager
from itertools import count

from multidict import CIMultiDict

from tests.harness.callers import ADMIN, Called
from tests.harness.cluster import open_test_cluster
from tests.harness.http import Body, _apis
from wheelsched.model.formats import NEWEST_FORMAT

MARKER = "xyzzy"
# This word always stands beside the marker. Searches use it, so that an error that quotes the request does not contain the marker.
SEARCHED = "plugh"
TEXT = f"{MARKER} {SEARCHED}"
WORKER_SCOPES = ("produce", "work", "read", "operate")
CONTENT = {"payload": {"card": TEXT}, "labels": {"task": MARKER, MARKER: SEARCHED}}
CALLBACK = {"target": {"type": "http", "url": f"https://{MARKER}.invalid/{MARKER}?{MARKER}", "headers": {"X-Key": TEXT}, "body": TEXT}}
LOG = [{"message": TEXT}]
# Only the payment has content of its own. The refund inherits the flow's payload.
FLOW = {
    "queue": "orders",
    "payload": TEXT,
    "tasks": {"pay": {"queue": "payments", **CONTENT}, "refund": {"queue": "payments", "after": ["pay"], "when": "failed"}},
}
_tenant_numbers = count()


@asynccontextmanager
async def open_cluster(folder, node_count):
    (folder / "admin").write_text(ADMIN)
    auth = {"mode": "token", "admin_token_file": str(folder / "admin")}
    async with open_test_cluster(node_count, auth=auth) as cluster:
        await cluster.wait_for_format(NEWEST_FORMAT)
        for node in cluster.nodes:
            cluster.face(node).blobs.objects = None  # The simulated nodes then share their blobs, in the replicated store.
        yield cluster


class TwoQueues:
    """A new tenant. Requests go to the nodes in turn, so that some are forwarded, unless `node_ids` is narrowed."""

    def __init__(self, cluster):
        self.cluster, self.tenant, self.node_ids = cluster, f"team{next(_tenant_numbers)}", list(cluster.nodes)
        self.jobs, self.leases, self.schedules, self.blob = {}, [], [], ""
        self._turns = count()

    async def call(self, method, path, body=None, token=ADMIN, headers=()):
        node = self.cluster.face(self.node_ids[next(self._turns) % len(self.node_ids)])
        sent = CIMultiDict({"Host": "127.0.0.1", "Authorization": f"Bearer {token}", **dict(headers)})
        if not path.startswith("/v1/tenants/"):
            sent["Wheelsched-Tenant"] = self.tenant
        response, _ = await _apis[node].handle(method, path, sent, Body(b"" if body is None else json.dumps(body).encode()))
        if response.download is not None:
            response.body = b"".join([piece async for piece in response.download.pieces])
        return Called(response)

    async def ok(self, method, path, body=None, token=ADMIN, headers=()):
        called = await self.call(method, path, body, token, headers)
        assert called.status < 300, called
        return called.json if called.text else None

    async def token(self, *queues, scopes=WORKER_SCOPES):
        return (await self.ok("POST", "/v1/tokens", {"name": "narrow", "scopes": scopes, "queues": queues}))["token"]

    async def create(self, name, body):
        self.jobs[name] = (await self.ok("POST", "/v1/jobs", body))["job_id"]
        return self.jobs[name]

    async def claim(self, name, queue="payments"):
        worker = MARKER if queue == "payments" else "packer"
        (job,) = (await self.ok("POST", f"/v1/queues/{queue}:claim", {"worker": worker, "lease_s": 600, "wait_s": 5}))["jobs"]
        self.jobs[name] = job["job_id"]
        if queue == "payments":
            await self.ok("POST", f"/v1/attempts/{job['lease_token']}:heartbeat", {"progress": TEXT, "log": LOG})
            await self.ok("POST", f"/v1/attempts/{job['lease_token']}:checkpoint", {"state": TEXT})
        return job["lease_token"]

    async def finish(self, name, outcome, queue="payments"):
        text = TEXT if queue == "payments" else "out of stock"
        fields = {"result": text} if outcome == "succeeded" else {"error": {"type": text.split()[0], "message": text}}
        await self.ok("POST", f"/v1/attempts/{await self.claim(name, queue)}:complete", {"outcome": outcome, **fields})

    async def open(self):
        await self.ok("PUT", f"/v1/tenants/{self.tenant}")
        return self

    async def fill(self):
        await self._add_finished_jobs()
        await self._add_schedules()
        await self._add_unfinished_jobs()
        self.blob = (await self.ok("POST", "/v1/blobs", TEXT))["payload_ref"]
        await self.create("large", {"queue": "payments", "delay_s": 9_000, "payload_ref": self.blob})
        await self.ok("POST", "/v1/broadcasts", {"messages": [{"channel": "payments", "payload": TEXT}]})
        await self.ok("POST", "/v1/queues/payments:pause", {"note": TEXT})
        return self

    async def _add_finished_jobs(self):
        for name, outcome in (("succeeded", "succeeded"), ("dead", "fatal_failure")):
            await self.create(name, {"queue": "payments", "job_key": TEXT, **CONTENT})
            await self.finish(name, outcome)
            await self.create(f"{name} flow", FLOW)
            await self.finish(f"{name} step", outcome)
        await self.finish("refund", "succeeded")
        steps = {"pack": {"queue": "orders", "payload": 1}, "pay": {"queue": "payments", "after": ["pack"], **CONTENT}}
        await self.create("their flow", {"queue": "payments", "job_key": TEXT, **CONTENT, "tasks": steps})
        await self.finish("our dead step", "fatal_failure", "orders")
        parent = await self.create("their parent", {"queue": "payments", "delay_s": 9_000, "wait_for_children": True, **CONTENT})
        await self.create("our dead child", {"queue": "orders", "parent": parent})
        await self.finish("our dead child", "fatal_failure", "orders")
        await self.ok("POST", f"/v1/jobs/{parent}:close")

    async def _add_schedules(self):
        steps = FLOW["tasks"] | {"notify": {"queue": "payments", "after": ["pay"], **CALLBACK}}
        templates = {"theirs": {"queue": "payments", **CONTENT}, "ours": FLOW | {"tasks": steps}, "moved": {"queue": "payments", **CONTENT}}
        for name, template in templates.items():
            await self.ok("PUT", f"/v1/schedules/{name}", {"cron": "0 0 29 2 *", "job_template": template})
            self.schedules.append(name)
            self.jobs[f"run of {name}"] = (await self.ok("POST", f"/v1/schedules/{name}/runs", {"delay_s": 9_000}))["job_id"]
        await self.ok("POST", "/v1/schedules/theirs:pause", {"note": TEXT})
        await self.ok("PATCH", "/v1/schedules/moved", {"job_template": {"queue": "orders"}})

    async def _add_unfinished_jobs(self):
        await self.create("running flow", FLOW)
        self.leases.append(await self.claim("running step"))
        await self.create("waiting flow", FLOW | {"delay_s": 9_000, "job_key": "flow"})
        await self.create("our waiting job", {"queue": "orders", "delay_s": 9_000})
        await self.create("callback", {"queue": "payments", "delay_s": 9_000, **CALLBACK})
        parent = await self.create("our parent", {"queue": "orders", "wait_for_children": True, "job_key": "parent"})
        nested = await self.create("our nested parent", {"queue": "orders", "wait_for_children": True, "parent": parent})
        await self.create("their child", {"queue": "payments", "parent": nested, "delay_s": 9_000, **CONTENT})
        steps = {"pack": {"queue": "orders", "payload": 1}, "undo": {"queue": "payments", "after": ["pack"], "when": "failed"}}
        flow = await self.create("their running flow", {"queue": "payments", **CONTENT, "tasks": steps})
        self.jobs["our waiting step"] = (await self.ok("GET", f"/v1/jobs/{flow}"))["tasks"]["pack"]["job_id"]

    async def payments(self):
        """Return all that exists of the work in `payments`, including the jobs and schedules that will create some later."""
        jobs = (await self.ok("GET", "/v1/jobs?limit=1000"))["jobs"]
        flows = {self.jobs[name] for name in ("waiting flow", "run of ours")}
        theirs = [job for job in jobs if job["queue"] == "payments" or job["job_id"] in flows or job.get("schedule") == "ours"]
        running = self.jobs["running step"]
        others = (f"/v1/jobs/{running}/logs", "/v1/schedules/theirs", "/v1/schedules/ours")
        return theirs, [(await self.call("GET", path)).text for path in others]
