"""The keys that sign callbacks. They are stored in the meta group, which every node replicates."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Iterable

from wheelsched.core.clock import Clock
from wheelsched.core.schemas.problem import refusal
from wheelsched.model import keys
from wheelsched.model.audit import NOBODY, AuditAuthor
from wheelsched.model.commands import AnyCommand, PutSigningKey, Reply
from wheelsched.model.signing import KEY_BYTES, SigningKey, decode_signing, live_keys, signing_row_key
from wheelsched.store import Store


class SigningKeyService:
    """Reads, creates and rotates the tenants' signing keys.

    Args:
        propose_meta: Proposes a command to the meta group.
        catch_up: Waits until this node has applied all acknowledged changes of the meta group.
    """

    def __init__(
        self, store: Store, clock: Clock, propose_meta: Callable[[AnyCommand], Awaitable[Reply]], catch_up: Callable[[], Awaitable[None]]
    ) -> None:
        self._store = store
        self._clock = clock
        self._propose_meta = propose_meta
        self._catch_up = catch_up

    async def live(self, tenant: str) -> tuple[SigningKey, ...]:
        """Return a tenant's current signing keys, newest first, creating one on first use.

        Raises `NotFound` if a key has to be created and the tenant has been deleted.
        """
        if not (found := self.known(tenant)):
            await self._put(PutSigningKey(tenant, secrets.token_bytes(KEY_BYTES)))
            await self._catch_up()  # otherwise the first callbacks would be unsigned
            found = self.known(tenant)
        return found

    async def create_first(self, tenants: Iterable[str]) -> None:
        """Create the first key of each of these tenants, all in one commit. A tenant that has been deleted gets none."""
        puts = [self._propose_meta(PutSigningKey(tenant, secrets.token_bytes(KEY_BYTES))) for tenant in tenants]
        await asyncio.gather(*puts)
        await self._catch_up()

    def known(self, tenant: str) -> tuple[SigningKey, ...]:
        """Return a tenant's current signing keys from this node's rows, without creating one."""
        row = self._store.get(keys.META, signing_row_key(tenant))
        return () if row is None else live_keys(decode_signing(row), self._clock.wall_ms())

    async def rotate(self, tenant: str, *, overlap_ms: int, author: AuditAuthor = NOBODY) -> int:
        """Create a new signing key and return its creation time. Callbacks are also signed with the old key for `overlap_ms`."""
        await self.live(tenant)  # make sure that an old key exists for the overlap
        return await self._put(PutSigningKey(tenant, secrets.token_bytes(KEY_BYTES), overlap_ms, author))

    async def _put(self, command: PutSigningKey) -> int:
        reply = await self._propose_meta(command)
        if reply.refusal:
            raise refusal(reply)
        return reply.counts[0]
