"""A function with one attempt and a timeout of three hours gets both by every route, also after its worker is killed."""

import json
import shlex
from datetime import UTC, datetime

from sqlalchemy import create_engine, text

from tests.harness import typescript
from tests.harness.celery_workers import running_script, wait_for
from wheelsched.client import Client
from wheelsched.outbox import Outbox

WORKER = """
import asyncio, pathlib
from sqlalchemy import create_engine
from wheelsched.outbox import Outbox
from wheelsched.worker import App

app = App(lease_s=5, slots=10)
outbox = Outbox(create_engine("sqlite:///app.db"))

@app.function("exports", name="export", timeout_s=10_800, retry={"max_attempts": 1})
async def export(route: str, padding: str = "") -> None:
    pathlib.Path(f"started-{route}").touch()
    await asyncio.Event().wait()
"""
TYPESCRIPT = 'new (require("./sdk").Client)().jobs.create("exports", { args: ["typescript"] }, { name: "export" });'
ROUTES = ("client", "blob", "flow", "schedule", "command", "outbox", "typescript")


def call(route, *more):
    return {"task": "export", "args": [route, *more]}


def test_every_route_gets_the_functions_options_and_keeps_them_after_a_kill(node, tmp_path):
    (tmp_path / "exporter.py").write_text(WORKER)
    (tmp_path / "producer.cjs").write_text(TYPESCRIPT)
    typescript.need_node()
    sources = typescript.SDK.glob("src/**/*.ts")
    typescript.run("node_modules/.bin/esbuild", *sources, "--format=cjs", f"--outdir={tmp_path}/sdk", cwd=typescript.SDK)
    engine = create_engine(f"sqlite:///{tmp_path}/app.db")
    Outbox(engine).create_table()
    with engine.begin() as db:
        row = {"body": json.dumps({"queue": "exports", "payload": call("outbox")}), "now": datetime.now(UTC).strftime("%F %T")}
        columns = "idempotency_key, ordering_key, body, created_at"
        db.execute(text(f"INSERT INTO wheelsched_outbox ({columns}) VALUES ('k', NULL, :body, :now)"), row)
    engine.dispose()
    script = f"""
        wheelsched jobs create exports --payload {shlex.quote(json.dumps(call("command")))}
        node producer.cjs
        exec wheelsched worker exporter:app --outbox exporter:outbox
    """
    with Client(node.url) as client:
        client.jobs.create("exports", call("client"))
        client.jobs.create("exports", call("blob", "x" * 100_000))
        client.jobs.create("flows", tasks={"exports": {"payload": call("flow")}})
        client.schedules.put("nightly", "exports", call("schedule"), every_s=86_400)
        client.schedules.run("nightly")
        with running_script(script, tmp_path, WHEELSCHED_URL=node.url):  # leaving the block sends SIGKILL
            wait_for(lambda: all((tmp_path / f"started-{route}").exists() for route in ROUTES), "every job to start")
        wait_for(lambda: not client.jobs.list(queue="exports", status="RUNNING").items, "the leases to expire")
        dead = client.jobs.list(queue="exports", status="DEAD")
        assert [(job.attempt, job.retry["max_attempts"], job.timeout_s) for job in dead] == [(1, 1, 10_800)] * len(ROUTES)
