"""Who calls, and what they may: every call is measured here before anything of it is done.

Tokens and tenants are rows of the meta group, which every node has; what is kept here in memory follows them by effects, so that a check is
one hash and one look into a table. A node that has not heard of a token or a tenant asks the others before it says no: whoever was told
that one was made may call any node the next moment.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum
from hashlib import sha256
from itertools import islice
from pathlib import Path
from typing import Final, Protocol
from urllib.parse import unquote

from multidict import istr

from wheelsched.core.clock import Clock
from wheelsched.core.errors import Forbidden, InvalidRequest, NotFound, Unauthenticated, Unavailable, WheelschedError
from wheelsched.core.settings import Settings
from wheelsched.core.tokens import tokens_of
from wheelsched.model import keys, tenants
from wheelsched.model.commands import AnyCommand, NoteTokensUsed
from wheelsched.model.effects import Effect, TenantChanged, TokenChanged
from wheelsched.model.tenants import DEFAULT, SYSTEM, Scope, TenantRow, TokenRow, scope_name
from wheelsched.runtime.config import is_loopback
from wheelsched.runtime.files import FileWatcher
from wheelsched.services.tenants.ttl_cache import TtlCache
from wheelsched.store import Store
from wheelsched.store.scanning import scan_rows

# How long a poll may outlive a token that expired, or left the file; one that is revoked ends it at once.
CHECK_INTERVAL_S: Final = 1.0
REPORT_USES_S: Final = 30.0
USES_MAX: Final = 1_000  # at once
HOUR_MS: Final = 3_600_000
_SCAN: Final = 1_000
_ALL: Final = sum(Scope)

# Looked up in every call; a plain `str` takes twice as long.
_AUTHORIZATION: Final = istr("Authorization")
_TENANT: Final = istr("Wheelsched-Tenant")

# The prefix makes browsers refuse it from other hosts of the domain, and without TLS (RFC 6265bis, 4.1.3.2).
SECURE_COOKIE: Final = "__Host-wheelsched"
_LOOPBACK_COOKIE: Final = "wheelsched"

# One text for all: nobody is to learn whether a token ever was one.
_NO_TOKEN: Final = "the token is missing or invalid; send a valid one as `Authorization: Bearer TOKEN`"


class Level(Enum):
    """What a call concerns."""

    TENANT = 0
    CLUSTER = 1  # cluster tokens alone
    EITHER = 2  # a tenant's token its own tenant; a cluster token all, or the one it names
    NODE = 3  # as CLUSTER, but for settings that leave it open to anybody (http.open_metrics)


_OF_CLUSTER: Final = (Level.CLUSTER, Level.NODE)


class AccessRequirement(Protocol):
    """What a route asks of whoever calls. `scope` None: nothing at all. `heeds_queues`: its handler keeps a token that has queues to them;
    any other call is closed to such a token."""

    @property
    def method(self) -> str: ...
    @property
    def scope(self) -> Scope | None: ...
    @property
    def lesser_scope(self) -> Scope: ...
    @property
    def level(self) -> Level: ...
    @property
    def heeds_queues(self) -> bool: ...


@dataclass(slots=True)
class Principal:
    """Whoever has a token, as this node knows it. `tenant` empty: a cluster token. `scopes`: with what they include. `admitted`: what
    `AccessControl.admit` answered for a route, by its id, where the call named no tenant."""

    name: str
    tenant: str
    scopes: int
    queues: tuple[str, ...] | None = None
    digest: bytes = b""
    expires_at_ms: int = 0  # 0: never
    used_until_ms: int = 0  # uses before this instant need not be told
    token_id: str = ""  # empty: of a file, and in no list
    admitted: dict[int, tuple[Principal, str]] = field(default_factory=dict, repr=False, compare=False)


# Who calls where nobody has to say who they are.
ANYBODY: Final = Principal("", "", _ALL)


class AccessControl:
    """`polls`: claims that wait, with who waits. They end as soon as their token does."""

    def __init__(
        self,
        store: Store,
        clock: Clock,
        settings: Settings,
        files: FileWatcher,
        *,
        catch_up: Callable[[], Awaitable[None]],
        propose_later: Callable[[AnyCommand], None],
    ) -> None:
        """`catch_up()` returns when the meta group's rows here hold all that was acknowledged before; `tell(command)` lets the group have
        it, sooner or later, or raises `Unavailable`. Raises OSError or ValueError for a file of tokens that cannot be used."""
        self._store = store
        self._clock = clock
        self._catch_up = catch_up
        self._catching_up = asyncio.Lock()
        self._begun = self._ended_round = 0  # rounds of catching up
        self._failed: WheelschedError | None = None  # the last one
        self._propose_later = propose_later
        self.is_open = settings.auth.mode == "none"
        http = settings.http
        self._has_open_metrics = http.open_metrics
        self._takes_cookies = http.console
        self.cookie_name = SECURE_COOKIE if http.tls.cert_file or http.behind_proxy or not is_loopback(http.host) else _LOOPBACK_COOKIE
        self._callers: dict[bytes, Principal] = {}  # by the token's digest
        self._seen: TtlCache[tuple[Principal, int]] = TtlCache()  # by the header; until when it needs no other look
        self._tenants: dict[str, TenantRow] = {}  # those that have a row
        path = settings.auth.admin_token_file
        self._admins = None if self.is_open else files.follow([path], lambda: _admins(Path(path).read_bytes()))
        self._used: dict[tuple[str, bytes], int] = {}  # hour of the last use, yet to be told
        self.polls: dict[asyncio.Timeout, Principal] = {}
        self._ended = asyncio.Event()  # a token did

    # Checks.

    async def admit(self, route: AccessRequirement, headers: Mapping[str, str]) -> tuple[Principal, str]:
        """(who calls, the tenant they act in; for `Level.EITHER` empty where it is all).

        Raises `Unauthenticated`, `Forbidden`, `NotFound`, or `Unavailable` where nobody can say whether a token is one.
        """
        caller = ANYBODY
        if not self.is_open and route.scope is not None and not (self._has_open_metrics and route.level is Level.NODE):
            seen = self._seen.get(headers.get(_AUTHORIZATION, ""))
            caller = seen[0] if seen is not None and self._clock.wall_ms() < seen[1] else await self._identify(headers)
        named = headers.get(_TENANT)
        # The same call by the same caller, as nearly all are: what was found right then is.
        admitted = caller.admitted.get(id(route)) if named is None else None
        if admitted is None:
            _check(route, caller)
            admitted = caller, await self._tenant(route, caller, named)
            if named is None:
                caller.admitted[id(route)] = admitted
        return admitted

    async def _identify(self, headers: Mapping[str, str]) -> Principal:
        caller = await self.log_in(self._token(headers))
        if caller.token_id and (text := headers.get(_AUTHORIZATION)):  # nobody says when the file changes
            self._seen.keep(text, (caller, min(caller.used_until_ms, caller.expires_at_ms or caller.used_until_ms)))
        return caller

    def _token(self, headers: Mapping[str, str]) -> str:
        text = headers.get(_AUTHORIZATION, "")
        if text[:7].lower() == "bearer ":
            return text[7:].strip()
        if not text and self._takes_cookies:
            for cookie in headers.get("Cookie", "").split(";"):
                name, _, value = cookie.strip().partition("=")
                if name == self.cookie_name:
                    return unquote(value)
        raise Unauthenticated(_NO_TOKEN)

    async def log_in(self, token: str) -> Principal:
        """Whose token it is. Raises as `admit` does."""
        digest = sha256(token.encode("utf-8", "surrogateescape")).digest()
        now_ms = self._clock.wall_ms()
        caller = self._find(digest, now_ms)
        if caller is None:
            await self.catch_up()
            caller = self._find(digest, now_ms)
            if caller is None:
                raise Unauthenticated(_NO_TOKEN)
        if now_ms >= caller.used_until_ms:
            self._note_use(caller, now_ms)
        return caller

    def _find(self, digest: bytes, now_ms: int) -> Principal | None:
        caller = self._callers.get(digest)
        if caller is None:
            return None if self._admins is None else self._admins.value.get(digest)
        return None if 0 < caller.expires_at_ms <= now_ms else caller

    async def _tenant(self, route: AccessRequirement, caller: Principal, named: str | None) -> str:
        if caller.tenant:
            if named is not None and named != caller.tenant:
                raise Forbidden(f"the token can only access tenant {caller.tenant}; omit the Wheelsched-Tenant header")
            return caller.tenant
        if route.level in _OF_CLUSTER or route.scope is None:
            return DEFAULT
        if named is None:
            return DEFAULT if route.level is Level.TENANT else ""
        await self.require_tenant(named)
        if named == SYSTEM and route.method not in ("GET", "HEAD"):
            raise InvalidRequest(f"tenant {SYSTEM} is reserved and read-only")
        return named

    async def require_tenant(self, tenant: str) -> None:
        """Raise `NotFound` unless there is such a tenant."""
        if not self._has(tenant):
            await self.catch_up()
            if not self._has(tenant):
                raise no_tenant(tenant)

    async def catch_up(self) -> None:
        """Return when what is known here holds all that was acknowledged before the call. Raises `Unavailable` where nobody can tell.

        Whoever asks while a round is under way shares the next one: anybody may send tokens that are none, and many of them.
        """
        wanted = self._begun + 1
        async with self._catching_up:
            if self._ended_round < wanted:
                self._begun += 1
                self._failed = None
                try:
                    await self._catch_up()
                except WheelschedError as error:
                    self._failed = error
                # Not where whoever did it for the others hung up: the next one begins another.
                self._ended_round = self._begun
            if self._failed is not None:
                raise self._failed

    def _has(self, tenant: str) -> bool:
        row = self._tenants.get(tenant)
        return tenant in (DEFAULT, SYSTEM) if row is None else not row.deleted_at_ms

    def check_valid(self, caller: Principal, tenant: str = "") -> None:
        """Raise `Unauthenticated` where whoever was let in would not be so now, `NotFound` where the tenant was deleted since."""
        if not self._is_valid(caller):
            raise Unauthenticated(_NO_TOKEN)
        if tenant and not self._has(tenant):
            raise no_tenant(tenant)

    def _is_valid(self, caller: Principal) -> bool:
        return caller is ANYBODY or self._find(caller.digest, self._clock.wall_ms()) is not None

    def find_token(self, token_id: str) -> Principal | None:
        """O(tokens)."""
        start = tenants.parse_token_id(token_id)
        return None if start is None else next((caller for caller in self._callers.values() if caller.digest.startswith(start)), None)

    def settings_of(self, tenant: str) -> TenantRow | None:
        """None: the defaults."""
        return self._tenants.get(tenant)

    def weight_of(self, tenant: str) -> int:
        """A tenant's part of what tenants share."""
        row = self._tenants.get(tenant)
        return 1 if row is None else row.weight

    def tenants(self) -> dict[str, TenantRow]:
        """All, by name; those that are being deleted, too."""
        return {DEFAULT: TenantRow(), **self._tenants}

    # What there is.

    def read(self) -> None:
        """All tokens and tenants from the rows, at the start and after a snapshot."""
        self._tenants = {tenants.parse_tenant_key(key): tenants.decode_tenant(row) for key, row in self._rows(tenants.TENANTS_PREFIX)}
        self._callers = {}
        self._seen.clear()
        for key, row in self._rows(tenants.TOKENS_PREFIX):
            self._cache_token(*tenants.parse_token_key(key), tenants.decode_token(row))
        self._ended.set()

    def _rows(self, prefix: bytes) -> Iterable[tuple[bytes, bytes]]:
        return scan_rows(self._store, keys.META, prefix, size=_SCAN)

    def on_effects(self, effects: Sequence[Effect]) -> None:
        """Of the meta group."""
        self._seen.clear()
        for effect in effects:
            if isinstance(effect, TokenChanged):
                row = self._store.get(keys.META, tenants.token_key(effect.tenant, effect.digest))
                if row is None:
                    self._callers.pop(effect.digest, None)
                    self._ended.set()
                else:
                    self._cache_token(effect.tenant, effect.digest, tenants.decode_token(row))
            elif isinstance(effect, TenantChanged):
                self._tenant_changed(effect.tenant)

    def _tenant_changed(self, tenant: str) -> None:
        data = self._store.get(keys.META, tenants.tenant_key(tenant))
        if data is None:
            self._tenants.pop(tenant, None)
            return
        row = self._tenants[tenant] = tenants.decode_tenant(data)
        if row.deleted_at_ms:
            self._callers = {digest: caller for digest, caller in self._callers.items() if caller.tenant != tenant}
            self._ended.set()

    def _cache_token(self, tenant: str, digest: bytes, row: TokenRow) -> None:
        if tenant and not self._has(tenant):
            return  # it is being deleted, and its tokens with it
        scopes = _ALL if row.scopes & Scope.ADMIN else row.scopes
        used_until_ms = row.used_at_ms + HOUR_MS if row.used_at_ms else 0
        self._callers[digest] = Principal(
            row.name, tenant, scopes, row.queues, digest, row.expires_at_ms, used_until_ms, tenants.format_token_id(digest)
        )

    # What goes on.

    async def run(self) -> None:
        """End the polls of tokens that ended, and tell when tokens were used, until cancelled."""
        reported_at_ms = self._clock.mono_ms()
        while not self.is_open:
            with suppress(TimeoutError):
                async with asyncio.timeout(CHECK_INTERVAL_S):
                    await self._ended.wait()
            self._ended.clear()
            self.end_polls(scope for scope, caller in self.polls.items() if not self._is_valid(caller))
            if self._clock.mono_ms() >= reported_at_ms + REPORT_USES_S * 1_000:
                reported_at_ms = self._clock.mono_ms()
                self.report_uses()

    def end_polls(self, scopes: Iterable[asyncio.Timeout]) -> None:
        """Let these claims wait no longer. Each is told once: it may take some turns to give back what was on its way."""
        now_s = asyncio.get_running_loop().time()
        for scope in tuple(scopes):
            del self.polls[scope]
            scope.reschedule(now_s)

    def _note_use(self, caller: Principal, now_ms: int) -> None:
        hour_ms = now_ms - now_ms % HOUR_MS
        caller.used_until_ms = hour_ms + HOUR_MS
        if caller.digest in self._callers:  # those of the file are in no list
            self._used[caller.tenant, caller.digest] = hour_ms

    def report_uses(self) -> None:
        by_hour: dict[int, list[tuple[str, bytes]]] = {}
        for token, hour_ms in islice(self._used.items(), USES_MAX):
            by_hour.setdefault(hour_ms, []).append(token)
        with suppress(Unavailable):  # what is not taken now is told the next time
            for hour_ms, tokens in by_hour.items():
                self._propose_later(NoteTokensUsed(tokens, hour_ms))
                for token in tokens:
                    del self._used[token]


def _check(route: AccessRequirement, caller: Principal) -> None:
    """Raise `Forbidden` for what the token is not good for, whatever the tenant."""
    if caller.tenant and route.level in _OF_CLUSTER:
        raise Forbidden(f"this request needs a cluster token, but the token belongs to tenant {caller.tenant}")
    if route.scope and not caller.scopes & route.lesser_scope:
        check_scope(caller, route.scope)
    if caller.queues is not None and not route.heeds_queues:
        raise Forbidden("this request covers the whole tenant; use a token that is not restricted to queues")


def check_scope(caller: Principal, scope: Scope) -> None:
    """Raise `Forbidden` unless the caller's token has the scope."""
    if not caller.scopes & scope:
        raise Forbidden(f"this request needs the scope {scope_name(scope)}, but the token has {', '.join(_names(caller.scopes))}")


def no_tenant(tenant: str) -> NotFound:
    return NotFound(f"tenant {tenant} not found")


def _names(scopes: int) -> list[str]:
    return [scope_name(scope) for scope in Scope if scope & scopes]


def _admins(content: bytes) -> dict[bytes, Principal]:
    """Those whose tokens are in the file, by digest."""
    digests = [sha256(token.encode()).digest() for token in tokens_of(content)]
    return {digest: Principal("admin-file", "", _ALL, digest=digest) for digest in digests}
