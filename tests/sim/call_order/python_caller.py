"""Makes the simulation's calls with the Python SDK, the outbox or the command line. `callers.py` has the protocol."""

from __future__ import annotations

import io
import json
import sys
import tempfile
from contextlib import redirect_stderr, redirect_stdout, suppress
from datetime import UTC, datetime
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from random import Random
from typing import Any

from multidict import CIMultiDict
from sqlalchemy import StaticPool, create_engine

from wheelsched.cli.main import main as command_line
from wheelsched.client import Client, NewJob, calls, transport
from wheelsched.client.blocking_transport import BlockingTransport
from wheelsched.core.errors import OutcomeUnknown, WheelschedError
from wheelsched.outbox import Outbox, Relay

OUTPUT = sys.stdout
batch_requests = import_module(f"wheelsched.cli.{'shared.' if find_spec('wheelsched.cli.shared') else ''}batch_requests")


def ask(event: dict[str, Any]) -> Any:
    print(json.dumps([event]), file=OUTPUT, flush=True)
    return json.loads(sys.stdin.readline())


async def exchange(_self: object, address: Any, request: Any) -> tuple[int, Any, bytes]:
    body = bytes(request.body or b"").decode()
    response = ask(
        {"id": 0, "url": address.url, "method": request.method, "target": request.target, "headers": request.headers, "body": body}
    )
    if "status" not in response:
        raise OutcomeUnknown("no response")
    return response["status"], CIMultiDict(response["headers"]), response["body"].encode()


async def pause(_self: object, wait_s: float) -> None:
    ask({"id": 0, "pause_s": wait_s})


def outcome_of(result: object) -> str:
    return (getattr(result, "quota", None) or result.code) if isinstance(result, WheelschedError) else "ok"


class Caller:
    """Each method is one way of calling. It returns an outcome for each job, or one for all."""

    def __init__(self, call: dict[str, Any]) -> None:
        rng = Random(call["seed"])
        vars(transport)["Random"] = lambda: rng
        vars(calls)["BATCH_ITEMS_MAX"] = vars(batch_requests)["_BATCH_ITEMS"] = call["batch_items"]
        self.call, self.client = call, Client(call["urls"], retries=call["retries"])
        self.jobs = [NewJob(**job) for job in call["jobs"]]

    def single(self) -> str:
        for job in self.call["jobs"]:
            self.client.jobs.create(**job)
        return "ok"

    def many(self) -> list[str]:
        return [*map(outcome_of, self.client.jobs.create_many(self.jobs, spread_s=self.call["spread_s"], return_errors=True))]

    def fan_out(self) -> str:
        for job in self.call["jobs"]:
            with self.client.jobs.fan_out(**job) as parent:
                parent.add_many([NewJob("parts", idempotency_key="part")])
        return "ok"

    def outbox(self) -> str:
        outbox = Outbox(ENGINE)
        vars(outbox)["_now"] = lambda: datetime.fromtimestamp(self.call["now_ms"] / 1_000, UTC)
        with ENGINE.begin() as connection:
            if not self.call["is_repeat"]:
                connection.exec_driver_sql(f"delete from {outbox.table}")
                outbox.add(connection, *self.jobs)
        Relay(outbox, self.client, batch_size=self.call["batch_items"]).flush()
        return "ok"

    def command_line(self) -> str:
        with tempfile.TemporaryDirectory() as folder:
            file = Path(folder, "jobs.jsonl")
            file.write_text(
                "".join(
                    json.dumps(job.body() | {"payload": job.payload, "idempotency_key": job.idempotency_key}) + "\n" for job in self.jobs
                )
            )
            return self._run("jobs", "create", "--from", str(file))

    def redrive_all(self) -> str:
        return self._run("dead-letters", "redrive", "ledger", "--all", "--spread", "1s", "--key", str(self.call["seed"]))

    def redrive_at_rate(self) -> str:
        return "unavailable" if self.client.jobs.change_many("redrive", queue="ledger", rate_per_s=200).refused else "ok"

    def redrive_each(self) -> str:
        for job in self.client.jobs.list(queue="ledger", status="DEAD"):
            self.client.jobs.redrive(job.job_id)
        return "ok"

    def _run(self, *arguments: str) -> str:
        output = io.StringIO()
        with redirect_stdout(output), redirect_stderr(output):
            try:
                command_line([*arguments, "--json", "--url", ",".join(self.call["urls"])])
            except SystemExit as end:
                if not end.code:
                    return "ok"
        return "max_due_per_minute" if "max_due_per_minute" in output.getvalue() else output.getvalue()


if __name__ == "__main__":
    sys.stdout = sys.stderr
    for function in (exchange, pause):
        setattr(BlockingTransport, function.__name__, function)
    ENGINE = create_engine("sqlite://", poolclass=StaticPool)
    Outbox(ENGINE).create_table()
    with suppress(json.JSONDecodeError):  # the input has ended
        wanted = json.loads(sys.stdin.readline())
        while True:
            try:
                outcomes = getattr(Caller(wanted), wanted["how"])()
            except WheelschedError as error:
                outcomes = outcome_of(getattr(error, "results", [error])[0])
            wanted = ask({"done": outcomes})
