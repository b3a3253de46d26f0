"""Checks a history of concurrent PATCH requests, in which each request writes a payload that no other request uses."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field

from tests.harness.history import Known


@dataclass(slots=True)
class Patch:
    """One PATCH of a job's payload. `if_version` is 0 without `If-Match`, and `shown` is the response's (version, payload)."""

    payload: int
    if_version: int
    known: Known = Known.UNKNOWN
    shown: tuple[int, int] | None = None
    is_conflict: bool = False  # the response was 412


@dataclass(slots=True)
class PatchHistory:
    """The requests to one job, and every (version, payload) that a read has shown. The job begins at version 1 with the payload 0."""

    patches: list[Patch] = field(default_factory=list)
    reads: set[tuple[int, int]] = field(default_factory=lambda: {(1, 0)})

    def check(self) -> Iterator[str]:
        """Yield the violations. The last read must have come after the last request."""
        versions, payloads = defaultdict[int, set[int]](set), defaultdict[int, set[int]](set)
        for version, payload in self.reads | {patch.shown for patch in self.patches if patch.shown}:
            versions[payload].add(version)
            payloads[version].add(payload)
        last_version = max(version for version, _ in self.reads)
        yield from (f"version {version} had the payloads {sorted(seen)}" for version, seen in payloads.items() if len(seen) > 1)
        for patch in self.patches:
            seen = sorted(versions[patch.payload])
            if patch.shown and patch.shown[1] != patch.payload:
                yield f"the response to PATCH {patch.payload} showed the payload {patch.shown[1]}"
            if len(seen) > 1:
                yield f"PATCH {patch.payload} took effect more than once, at the versions {seen}"
            if seen and patch.known is Known.REFUSED:
                yield f"PATCH {patch.payload} was rejected, but took effect at version {seen[0]}"
            if seen and patch.if_version not in (0, seen[0] - 1):
                yield f"PATCH {patch.payload} required version {patch.if_version}, but made version {seen[0]}"
            if patch.is_conflict and patch.if_version in (0, last_version):
                yield f"PATCH {patch.payload} got 412, although its condition held"
        done, unknown = (sum(patch.known is known for patch in self.patches) for known in (Known.DONE, Known.UNKNOWN))
        if not done <= last_version - 1 <= done + unknown:
            yield f"the job changed {last_version - 1} times, with {done} requests acknowledged and {unknown} unknown"
