"""A bucket in memory for simulated clusters, and a way to read what a continuous backup in it would restore."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import IO, NamedTuple

from tests.harness.virtual_loop import OWNER
from wheelsched.core.errors import Unavailable
from wheelsched.model import keys
from wheelsched.model.rows import GroupState, decode_state
from wheelsched.services.backup.continuous.rebuild import TimelineReader
from wheelsched.services.backup.continuous.timelines import read_timelines
from wheelsched.services.backup.format import BackupGroupReader, RebuiltManifest
from wheelsched.services.blobs.storage_owner import OWNER_NAME


class BucketRequest(NamedTuple):
    node: int
    method: str
    name: str

    @property
    def step(self) -> str:
        """The request without its names, such as `put log`."""
        return f"{self.method} {self.name.split('/')[1]}"


class SimulatedBucket:
    """Stands in for `ObjectStore`. A write takes effect even if its sender has died or has been told that it failed.

    `on_request(request, is_applied)` is called when a request is sent, and again when it has taken effect.
    """

    def __init__(self, files: dict[str, bytes] | None = None, *, seed: int = 0) -> None:
        self.files = dict(files or {})
        self.owner: bytes | None = None  # the owner object, which is not among the files
        self.is_down = False
        self.failure_rate = 0.0
        self.delay_s = 0.0
        self.on_request: Callable[[BucketRequest, bool], None] = lambda _request, _is_applied: None
        self.written: list[tuple[BucketRequest, int]] = []  # with the size
        self.overwritten: list[str] = []  # the names that were ever written with two different contents
        self._ever: dict[str, int] = {}
        self._rng = random.Random(seed)

    async def _send(self, method: str, name: str, apply: Callable[[], object]):
        request, loop = BucketRequest(OWNER.get(), method, name), asyncio.get_running_loop()
        if self.is_down:
            raise Unavailable("the bucket is down")
        response = loop.create_future()

        def arrive() -> None:
            result = apply()
            self.on_request(request, True)
            if not response.done():
                response.set_result(result)

        self.on_request(request, False)
        await asyncio.sleep(self.delay_s / 10)
        fails = self._rng.random() < self.failure_rate
        if not fails or self._rng.random() < 0.5:
            loop.call_later(self._rng.uniform(0, self.delay_s * (50 if fails else 1)), arrive)
        if fails:
            raise Unavailable("the request timed out")
        result = await response
        await asyncio.sleep(self.delay_s / 10)
        return result

    async def put(self, name: str, file: IO[bytes]) -> None:
        data, request = file.read(), BucketRequest(OWNER.get(), "put", name)

        def apply() -> None:
            if self._ever.setdefault(name, hash(data)) != hash(data):
                self.overwritten.append(name)
            self.files[name] = data
            self.written.append((request, len(data)))

        await self._send("put", name, apply)

    async def claim(self, name: str, owner: bytes) -> bool:
        self.owner = self.owner or owner
        return self.owner == owner

    async def get(self, name: str) -> bytes | None:
        if name == OWNER_NAME:
            return self.owner
        return await self._send("get", name, lambda: self.files.get(name))

    async def delete(self, names: Sequence[str]) -> None:
        if names:
            await self._send("delete", names[0], lambda: [self.files.pop(name, None) for name in names])

    async def names(self, folder: str, *, after: str | None = None) -> AsyncIterator[list[str]]:
        yield await self._send(
            "list", folder, lambda: [name for name in self.files if name.startswith(f"{folder}/") and name > (after or "")]
        )

    async def folders(self) -> list[str]:
        return sorted({name.partition("/")[0] for name in self.files})

    async def frozen(self) -> TimelineReader:
        """Return a reader of the only timeline, as it is now."""
        copy = SimulatedBucket(self.files)
        (timeline,) = await read_timelines(copy)
        return TimelineReader(copy, timeline)


class Rebuilt(NamedTuple):
    manifest: RebuiltManifest
    states: dict[int, GroupState]
    rows: dict[int, list[tuple[bytes, bytes]]]
    job_ids: set[bytes]


async def rebuild_all(reader: TimelineReader, folder: Path, at_ms: int | None = None) -> Rebuilt:
    timeline = reader.timeline
    timeline.require(at_ms)
    rebuilt = Rebuilt(await reader.rebuild(list(timeline.heads), at_ms, folder), {}, {}, set())
    for entry in rebuilt.manifest.groups:
        file = BackupGroupReader(folder, entry)
        chunks = list(file.chunks())
        rebuilt.states[entry.group] = file.state
        rebuilt.rows[entry.group] = [row for chunk in chunks for row in chunk.rows]
        rebuilt.job_ids.update(decode_state(row).job_id for chunk in chunks if chunk.family == keys.STATE for _, row in chunk.rows)
    return rebuilt
