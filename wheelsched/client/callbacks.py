"""`client.targets` and `client.signing_secrets`: manage HTTP callbacks."""

from __future__ import annotations

import msgspec

from wheelsched.client.calls import Calls, given, paging
from wheelsched.client.durations import Seconds
from wheelsched.client.encoding import encode_object
from wheelsched.client.transport import Repeat
from wheelsched.client.types import Page, SigningSecret, Target
from wheelsched.core.schemas.enums import TargetStateName


class _TargetPage(msgspec.Struct):
    targets: tuple[Target, ...]
    next_cursor: str | None = None


class _Secrets(msgspec.Struct):
    secrets: tuple[SigningSecret, ...]


class Targets:
    """Inspect and reset the circuit breakers of callback targets. Available as `client.targets`."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def list(
        self, *, state: TargetStateName | None = None, failing: bool = False, limit: int | None = None, cursor: str | None = None
    ) -> Page[Target]:
        """Return one page of the targets that were called recently or are failing, ordered by name.

        Args:
            state: Only targets whose circuit breaker is in this state: `closed`, `failing`, `open` or `probing`.
            failing: Only targets whose latest calls have failed, whatever the state of their circuit breaker.
            limit: The maximum number of items on the page.
            cursor: The `next_cursor` of the previous page.
        """
        query = [*paging(limit, cursor), *given(state=state, failing="true" if failing else None).items()]
        page = await self._calls.ask("GET", "/v1/targets", _TargetPage, query=query)
        return Page(items=page.targets, next_cursor=page.next_cursor)

    async def reset(self, target: str) -> Target:
        """Close the circuit breaker of `target`, given as `scheme://host:port`, on all nodes. Raises `NotFound` for an unknown target."""
        return await self._calls.ask("POST", "/v1/targets:reset", Target, body=encode_object({"target": target}))


class SigningSecrets:
    """Manage the secrets that receivers use to verify callbacks. Available as `client.signing_secrets`."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def get(self, host: str) -> tuple[SigningSecret, ...]:
        """Return the valid secrets for `host`, newest first. A receiver can verify with any of them."""
        return (await self._calls.ask("GET", "/v1/signing-secrets", _Secrets, query=[("host", host)])).secrets

    async def rotate(self, *, overlap_s: Seconds | None = None) -> None:
        """Create new secrets for all hosts. Callbacks are also signed with the old ones for `overlap_s` seconds, one day by default."""
        # Repeated, it would end the oldest secret before its time.
        body = encode_object(given(overlap_s=overlap_s))
        await self._calls.transport.call("POST", "/v1/signing-secrets:rotate", body=body, repeat=Repeat.REFUSED)
