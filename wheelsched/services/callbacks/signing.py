"""What callbacks are signed with, from the rows of the meta group, which every node has."""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable

from wheelsched.core.clock import Clock
from wheelsched.core.schemas.problem import refusal
from wheelsched.model import keys
from wheelsched.model.audit import NOBODY, Author
from wheelsched.model.commands import AnyCommand, PutSigningKey, Reply
from wheelsched.model.signing import KEY_BYTES, SigningKey, decode_signing, live_keys, signing_row_key
from wheelsched.store import Store


class SigningKeys:
    """`propose_meta`: a command of the meta group, through its log; `catch_up`: return when its rows are here."""

    def __init__(
        self, store: Store, clock: Clock, propose_meta: Callable[[AnyCommand], Awaitable[Reply]], catch_up: Callable[[], Awaitable[None]]
    ) -> None:
        self._store = store
        self._clock = clock
        self._propose_meta = propose_meta
        self._catch_up = catch_up

    async def live(self, tenant: str) -> tuple[SigningKey, ...]:
        """The keys that a tenant's callbacks are signed with now, newest first; it gets its first one when somebody asks. Raises
        `NotFound` where it was deleted before."""
        if not (found := self.known(tenant)):
            await self._put(PutSigningKey(tenant, secrets.token_bytes(KEY_BYTES)))
            await self._catch_up()  # or the first callbacks would have no signature
            found = self.known(tenant)
        return found

    def known(self, tenant: str) -> tuple[SigningKey, ...]:
        """The same; none where nobody has asked yet."""
        row = self._store.get(keys.META, signing_row_key(tenant))
        return () if row is None else live_keys(decode_signing(row), self._clock.wall_ms())

    async def rotate(self, tenant: str, *, overlap_ms: int, author: Author = NOBODY) -> int:
        """Sign with a new key from now on, with the old one too for the overlap; when the new one was made."""
        await self.live(tenant)  # or there is nothing that could overlap
        return await self._put(PutSigningKey(tenant, secrets.token_bytes(KEY_BYTES), overlap_ms, author))

    async def _put(self, command: PutSigningKey) -> int:
        reply = await self._propose_meta(command)
        if reply.refusal:
            raise refusal(reply)
        return reply.counts[0]
