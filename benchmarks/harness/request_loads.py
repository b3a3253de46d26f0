"""The loads of `python -m benchmarks.scenarios.instructions --loads`, which reach a node as the bytes of HTTP requests.

A load's name is its kind and size, and then any variants: `single16+token+labels`.

- `singleN`: N creates arrive at once, each on its own connection.
- `batchN`: one request creates N jobs.
- `drainN`: one request completes N jobs and claims the next N. Its count includes reading the lease tokens from the response.

The variants are `token`, `labels` (as `@app.function` sends), `own-keys` (instead of placed ones), `job-keys`, `traces` and `10kB`.
"""

from __future__ import annotations

import asyncio
import os
import random
import re
import subprocess
from pathlib import Path
from typing import Any, Final

import msgspec

from benchmarks.harness.common import BenchmarkFailed
from wheelsched.api import Api, HttpServer
from wheelsched.api.connection import HttpConnection
from wheelsched.core.settings import Settings
from wheelsched.node.build import open_alone
from wheelsched.runtime.clock import VirtualClock
from wheelsched.runtime.logs import setup_logs
from wheelsched.store.rocks import RocksStore

VARIANTS: Final = ("token", "labels", "own-keys", "job-keys", "traces", "10kB")
USUAL_LOADS: Final = ("single1", "single16", "batch100", "drain100", *(f"single16+{variant}" for variant in VARIANTS))
_NAME: Final = re.compile(rf"(single|batch|drain)(\d+)((?:\+(?:{'|'.join(VARIANTS)}))*)")
_JOB_COUNTS: Final = {"single": 320, "batch": 1_500, "drain": 1_500}
_ROUNDS_MAX: Final = 96
_ADMIN_TOKEN: Final = "wst_" + "a" * 43


class _ClaimedJob(msgspec.Struct, gc=False):
    lease_token: msgspec.Raw


class _Claimed(msgspec.Struct):
    jobs: list[_ClaimedJob] = []


_decode_claimed: Final = msgspec.json.Decoder(_Claimed).decode


class _Socket(asyncio.Transport):
    """Stands in for a client's socket, and passes on what the node writes to it."""

    def __init__(self, client: _Client) -> None:
        super().__init__()
        self._client = client

    def write(self, data: Any) -> None:
        client = self._client
        client.responses.append(data)
        if len(client.responses) == client.expected_count:
            client.has_all.set()

    def is_closing(self) -> bool:
        return False

    def close(self) -> None:
        pass


class _Client:
    """Builds requests as the SDK does, and sends each on a connection of its own."""

    def __init__(self, server: HttpServer, connection_count: int) -> None:
        self.responses: list[bytes] = []
        self.expected_count = 0
        self.has_all = asyncio.Event()
        self.authorization = b""
        self._rng = random.Random(1)
        self._place = b"0" * 16
        self._lease_tokens: list[msgspec.Raw] = []
        self._connections = [HttpConnection(server, asyncio.get_running_loop()) for _ in range(connection_count)]
        for connection in self._connections:
            connection.connection_made(_Socket(self))

    def close(self) -> None:
        for connection in self._connections:
            connection.connection_lost(None)

    def post(self, path: bytes, body: bytes, headers: bytes = b"") -> bytes:
        usual = b"Host: 127.0.0.1\r\nAccept: application/json, application/problem+json\r\nContent-Type: application/json\r\n"
        return b"POST %b HTTP/1.1\r\n%b%b%bContent-Length: %d\r\n\r\n%b" % (path, usual, self.authorization, headers, len(body), body)

    def build(self, kind: str, size: int, variants: list[str], *, is_due: bool) -> list[bytes]:
        """Return the requests of one round."""
        if kind == "drain":
            tokens = b',"outcome":"succeeded"},{"token":'.join(self._lease_tokens)
            completions = b',"completions":[{"token":%b,"outcome":"succeeded"}]' % tokens if tokens else b""
            return [self.post(b"/v1/claims", b'{"max":%d,"worker":"w","queues":["drained"]%b}' % (size, completions))]
        jobs = [(self._job(variants, is_due=is_due), self._key(variants)) for _ in range(size)]
        if kind == "batch":
            items = b",".join(b'%b,"idempotency_key":"%b"}' % (job[:-1], key) for job, key in jobs)
            return [self.post(b"/v1/jobs:batch", b'{"jobs":[%b]}' % items, self._trace(variants))]
        return [self.post(b"/v1/jobs", job, b"Idempotency-Key: %b\r\n%b" % (key, self._trace(variants))) for job, key in jobs]

    def _hex(self, byte_count: int) -> bytes:
        return self._rng.randbytes(byte_count).hex().encode()

    def _job(self, variants: list[str], *, is_due: bool) -> bytes:
        fields = [b'"queue":"drained"' if "drained" in variants else b'"queue":"noop"']
        if not is_due:
            fields.append(b'"delay_s":7200')
        if "labels" in variants:
            fields.append(b'"labels":{"task":"shop.tasks.send_receipt"}')
        if "job-keys" in variants:
            fields.append(b'"job_key":"order-%b"' % self._hex(4))
        fields.append(b'"payload":{"number":1000,"padding":"%b"}' % self._hex(5_000 if "10kB" in variants else 236))
        return b"{%b}" % b",".join(fields)

    def _key(self, variants: list[str]) -> bytes:
        return self._hex(12) if "own-keys" in variants else b"wheelsched-retry:%b %b" % (self._place, self._hex(12))

    def _trace(self, variants: list[str]) -> bytes:
        return b"traceparent: 00-%b-%b-00\r\n" % (self._hex(16), self._hex(8)) if "traces" in variants else b""

    async def send(self, requests: list[bytes]) -> None:
        """Deliver the requests in one iteration of the event loop, and wait for their responses."""
        self.responses, self.expected_count = [], len(requests)
        self.has_all.clear()
        for connection, request in zip(self._connections, requests, strict=False):
            connection.data_received(request)
        await self.has_all.wait()

    def read_responses(self) -> None:
        """Check the responses of the last round, and note what the next one needs from them."""
        for response in self.responses:
            if not response.startswith(b"HTTP/1.1 2") or b'"problem"' in response:
                raise BenchmarkFailed(response.decode())
        head, _, body = self.responses[-1].partition(b"\r\n\r\n")
        self._place = (re.findall(rb"Wheelsched-Place: (\w+)", head) or [self._place])[0]
        self._lease_tokens = [job.lease_token for job in _decode_claimed(body).jobs]


async def run_phases(folder: str, loads: list[str]) -> None:
    """Run each load on a new node under valgrind, and print its number of jobs and its name."""
    setup_logs(level="error", format="text")
    for number, load in enumerate(loads or USUAL_LOADS):
        if (match := _NAME.fullmatch(load)) is None:
            raise BenchmarkFailed(f"{load} is not a load; use a name such as {USUAL_LOADS[-1]}")
        print(await _run_load(Path(folder, str(number)), match[1], int(match[2]), match[3].split("+")), load)


async def _run_load(folder: Path, kind: str, size: int, variants: list[str]) -> int:
    given: dict[str, Any] = {"node": {"data_dir": str(folder)}, "scheduler": {"loop_lag_max_ms": 100_000}}
    if "token" in variants:
        folder.with_suffix(".token").write_text(_ADMIN_TOKEN)
        given["auth"] = {"mode": "token", "admin_token_file": str(folder.with_suffix(".token"))}
    settings = msgspec.convert(given, Settings)
    store = RocksStore(folder, settings.store)
    node = await open_alone(settings, store=store, clock=VirtualClock(1_800_000_000_000), rng=random.Random(1))
    running = asyncio.create_task(node.run())
    client = _Client(HttpServer(node, Api(node), node), size if kind == "single" else 1)
    await asyncio.sleep(0)
    if "token" in variants:
        client.authorization = b"Authorization: Bearer %b\r\n" % _ADMIN_TOKEN.encode()
        await client.send([client.post(b"/v1/tokens", b'{"name":"app","scopes":["produce","work"]}')])
        client.read_responses()
        client.authorization = b"Authorization: Bearer %b\r\n" % re.findall(rb"wst_[\w-]+", client.responses[0])[0]

    rounds = min(max(_JOB_COUNTS[kind] // size, 1), _ROUNDS_MAX)
    for _ in range(2 * rounds if kind == "drain" else 0):
        await client.send(client.build("batch", size, [*variants, "drained"], is_due=True))
        client.read_responses()
    # The warm-up also builds the creates that will be counted, so that building them is not.
    counted = []
    for _ in range(rounds):
        counted.append(client.build(kind, size, variants, is_due=size == 1))
        await client.send(client.build(kind, size, variants, is_due=size == 1))
        client.read_responses()
    store.flush()
    await _set_instrumentation("on")
    os.getppid()
    for requests in counted:
        if kind == "drain":
            await client.send(client.build(kind, size, variants, is_due=True))
            client.read_responses()
        else:
            await client.send(requests)
    store.flush()
    os.getppid()
    await _set_instrumentation("off")
    client.read_responses()
    client.close()
    node.stop()
    await running
    return rounds * size


async def _set_instrumentation(state: str) -> None:
    await asyncio.to_thread(subprocess.run, ["vgdb", f"--pid={os.getpid()}", "instrumentation", state], capture_output=True)
