"""Tenants and their tokens, made, listed and taken away. Whether a call may do so was checked before (`access.py`)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from hashlib import sha256
from typing import Final

from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.clock import Clock
from wheelsched.core.errors import NotFound, QuotaExceeded, WheelschedError
from wheelsched.core.schemas.problem import refusal
from wheelsched.core.tokens import new_token
from wheelsched.model import keys, tenants
from wheelsched.model.audit import NOBODY, Author
from wheelsched.model.commands import AnyCommand, CreateToken, DropTenant, PutTenant, Reply, RevokeToken, RotateToken, WipeTenant
from wheelsched.model.tenants import TenantRow, TokenRow
from wheelsched.services.tenants.auth import AccessControl
from wheelsched.store import Store

CHECK_INTERVAL_S: Final = 1.0
WIPED_AT_ONCE: Final = 100  # in one group: some milliseconds of its log
UNDER_WAY_MS: Final = 15_000  # longer than a call of one node to another may take
PASSES_ALONE: Final = 6

CATCH_UP: Final[Rpc[None]] = Rpc("catch_up", tuple[()], None, is_safe=True)

Token = tuple[str, bytes, TokenRow]  # tenant, empty of a cluster token; digest


class TenantService:
    """Who was told of a change finds it in the next answer of any node. `tenant` empty: of all tenants, and of none."""

    def __init__(
        self, store: Store, access: AccessControl, leaders: LeaderRouter, sweep_blobs: Callable[[str, int], Awaitable[object]], clock: Clock
    ) -> None:
        self._store = store
        self._access = access
        self._leaders = leaders
        self._sweep_blobs = sweep_blobs
        self._clock = clock
        self._group_count = leaders.group_count
        self._passes: dict[tuple[str, int], int] = {}  # by deleted tenant, and when that was
        leaders.serve(CATCH_UP, access.catch_up)

    # Tokens.

    async def tokens(self, tenant: str, *, after: bytes, limit: int) -> tuple[list[Token], bytes | None]:
        """From the first after a position on; the position to go on after, None at the end. Raises `NotFound` for a tenant there is not."""
        await self._access.catch_up()
        if tenant:
            await self._access.require_tenant(tenant)
        prefix = tenants.tokens_prefix(tenant) if tenant else tenants.TOKENS_PREFIX
        rows = self._store.scan(keys.META, prefix + after + b"\0" if after else prefix, keys.prefix_end(prefix), limit + 1)
        now_ms = self._clock.wall_ms()
        found = [(*tenants.parse_token_key(key), tenants.decode_token(row)) for key, row in rows[:limit]]
        return [token for token in found if not tenants.has_expired(token[2], now_ms)], rows[limit - 1][0][len(prefix) :] if len(
            rows
        ) > limit else None

    async def create_token(
        self, tenant: str, name: str, scopes: int, queues: tuple[str, ...] | None, expires_at_ms: int, *, author: Author = NOBODY
    ) -> tuple[str, Token]:
        """(the token itself, what is known of it). `expires_at_ms` 0: never."""
        text, digest = _new_token()
        return text, await self._propose_token(CreateToken(tenant, digest, name, scopes, queues, expires_at_ms, author))

    async def rotate_token(
        self, tenant: str, token_id: str, overlap_ms: int, expires_at_ms: int | None, *, author: Author = NOBODY
    ) -> tuple[str, Token]:
        """`expires_at_ms` None: it lives as long as the old one was meant to."""
        tenant, old = await self._find(tenant, token_id)
        text, digest = _new_token()
        return text, await self._propose_token(
            RotateToken(tenant, old, digest, overlap_ms, -1 if expires_at_ms is None else expires_at_ms, author)
        )

    async def _propose_token(self, command: CreateToken | RotateToken) -> Token:
        await self._propose(command)
        await self._access.catch_up()
        row = self._store.get(keys.META, tenants.token_key(command.tenant, command.digest))
        if row is None:
            raise NotFound(f"token {tenants.format_token_id(command.digest)} was revoked immediately after it was created")
        return command.tenant, command.digest, tenants.decode_token(row)

    async def revoke_token(self, tenant: str, token_id: str, *, author: Author = NOBODY) -> None:
        await self._propose(RevokeToken(*await self._find(tenant, token_id), author))

    async def _find(self, tenant: str, token_id: str) -> tuple[str, bytes]:
        """(tenant, digest)."""
        await self._access.catch_up()
        found = self._access.find_token(token_id)
        if found is None or tenant not in ("", found.tenant):
            raise NotFound(f"token {token_id} not found")
        return found.tenant, found.digest

    async def _propose(self, command: AnyCommand) -> Reply:
        (reply,) = await self._leaders.propose([(keys.META_GROUP, command)])
        if reply.refusal == QuotaExceeded.code:
            raise QuotaExceeded(reply.detail, quota="tokens", retry_after_s=60)
        if reply.refusal:
            raise refusal(reply)
        return reply

    # Tenants.

    async def put(self, tenant: str, settings: TenantRow, *, author: Author = NOBODY) -> bool:
        """Whether it was made now."""
        reply = await self._propose(PutTenant(tenant, author, settings))
        await self.wait_known()
        return reply.count == 1

    async def delete(self, tenant: str, *, author: Author = NOBODY) -> None:
        """From now on nobody knows it; `run` takes away what it has."""
        await self._propose(DropTenant(tenant, author))
        await self.wait_known()

    async def wait_known(self) -> None:
        """Return when every node that answers has what was changed so far: the next call may come to any."""
        await self._leaders.ask_everyone(CATCH_UP)

    async def get(self, tenant: str) -> TenantRow | None:
        """Also of one that is being deleted."""
        await self._access.catch_up()
        return TenantRow() if tenant == tenants.SYSTEM else self._access.tenants().get(tenant)

    async def page(self, *, after: str, limit: int) -> tuple[list[tuple[str, TenantRow]], str | None]:
        """By name, from the first after `after`; the name to go on after, None at the end."""
        await self._access.catch_up()
        found = sorted((name, row) for name, row in self._access.tenants().items() if name > after)
        return found[:limit], found[limit - 1][0] if len(found) > limit else None

    # The end of one.

    async def run(self) -> None:
        """Where the meta group is led: take away what deleted tenants have, until cancelled."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            with suppress(WheelschedError):  # what is left is found the next time
                if self._leaders.leader_of(keys.META_GROUP) == self._leaders.own_id:
                    await self.wipe()

    async def wipe(self) -> None:
        """One pass over all groups for each deleted tenant."""
        deleted = [(tenant, row.deleted_at_ms) for tenant, row in self._access.tenants().items() if row.deleted_at_ms]
        self._passes = {each: self._passes.get(each, 0) + 1 for each in deleted}
        for (tenant, at_ms), passes in list(self._passes.items()):
            # A call that was let in before may bring it one more job. A node that is alone passes none on, and its clock may stand still.
            is_last = self._clock.wall_ms() >= at_ms + UNDER_WAY_MS or (passes >= PASSES_ALONE and not self._leaders.peers())
            if not await self._wipe(tenant, range(self._group_count)) and is_last:
                # With the store out of reach they are left to the daily sweep.
                await self._sweep_blobs(tenant, at_ms + UNDER_WAY_MS)
                await self._wipe(tenant, (keys.META_GROUP,))
                self._passes.pop((tenant, at_ms), None)

    async def _wipe(self, tenant: str, groups: Sequence[int]) -> int:
        """How much there was."""
        count = 0
        while groups:
            replies = await self._leaders.propose([(group, WipeTenant(tenant, WIPED_AT_ONCE)) for group in groups])
            count += sum(reply.count for reply in replies)
            groups = [group for group, reply in zip(groups, replies, strict=True) if reply.refusal or reply.count == WIPED_AT_ONCE]
        return count


def _new_token() -> tuple[str, bytes]:
    """A token, and its digest: all that is ever kept of it."""
    text = new_token()
    return text, sha256(text.encode()).digest()
