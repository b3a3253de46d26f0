"""Gets and caches OAuth 2.0 bearer tokens with the client credentials grant (RFC 6749, section 4.4). `oauth_rules.py` decides when."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

import structlog

from wheelsched.executor.oauth_clients import OAuthClient
from wheelsched.executor.oauth_responses import read_token
from wheelsched.executor.oauth_rules import CallBegins, OAuthClientState, ReceiverResponded, TokenRefused, decide
from wheelsched.executor.outcomes import CallbackHttpResponse, CallbackTransportFailure

log = structlog.get_logger("wheelsched.executor")

# Some servers revoke a token when they issue the next. So calls wait for the start of a renewal although their token is valid: for this
# long, or this share of their `timeout_s`.
_RENEWAL_WAIT_S, _RENEWAL_WAIT_SHARE = 3.0, 0.25
_KNOWN_MAX: Final = 10_000
_ANY_CALL: Final = CallBegins()

TokenKey = tuple[str, str, str]  # the tenant, the receiver's host and the secret's name
_Result = CallbackHttpResponse | CallbackTransportFailure


class TokenUnavailable(Exception):
    """The token server issued no usable token. The message may be stored with a job."""


@dataclass(slots=True, repr=False)
class _CachedToken:
    client: OAuthClient
    state: OAuthClientState = field(default_factory=OAuthClientState)
    request: asyncio.Task[None] | None = None
    requested_at_s: float = -math.inf


class OAuthTokenCache:
    """The tokens of one executor. `send(tenant, client)` makes a token request, and returns a failure instead of raising it."""

    def __init__(self, send: Callable[[str, OAuthClient], Awaitable[_Result]]) -> None:
        self._send = send
        self._loop = asyncio.get_running_loop()
        self._known: dict[TokenKey, _CachedToken] = {}
        self._requests: set[asyncio.Task[None]] = set()

    async def close(self) -> None:
        for request in self._requests:
            request.cancel()
        await asyncio.gather(*self._requests, return_exceptions=True)

    def renew_all(self) -> None:
        """Forget all failures and pauses, and make each client's next call renew its token."""
        self._known = {
            key: _CachedToken(cached.client, OAuthClientState(cached.state.token, usable_until_s=cached.state.usable_until_s))
            for key, cached in self._known.items()
        }

    async def get(
        self, key: TokenKey, client: OAuthClient, timeout_s: float = math.inf, call: CallBegins = _ANY_CALL, *, may_overtake: bool = True
    ) -> str:
        """Return a token for a call that may take `timeout_s`, or raise `TokenUnavailable`.

        Concurrent callers share one request, which outlives any that gives up. Without `may_overtake`, the call waits for the
        whole of a renewal even if the old token is valid.
        """
        cached = self._ensure(key, client)
        cached.state = decide(cached.state, call, self._loop.time())
        if cached.state.next_request_at_s <= self._loop.time():
            request = self._start_request(key, cached)
            wait_s = min(cached.requested_at_s + _RENEWAL_WAIT_S - self._loop.time(), timeout_s * _RENEWAL_WAIT_SHARE)
            if wait_s > 0 and self._is_usable(cached) and not cached.state.failure:
                await asyncio.wait([request], timeout=wait_s)
            if not (may_overtake and self._is_usable(cached)):
                await asyncio.shield(request)
        if cached.state.failure and not self._is_usable(cached):
            raise TokenUnavailable(cached.state.failure)
        return cached.state.token

    def is_renewing(self, key: TokenKey) -> bool:
        """Return whether the request for a client's next token has failed, or is due and in flight."""
        if (cached := self._known.get(key)) is None:
            return False
        return bool(cached.state.failure) or (cached.request is not None and cached.state.next_request_at_s <= self._loop.time())

    def fetch_ahead(self, key: TokenKey, client: OAuthClient, needed_in_s: float) -> None:
        """Request a token in the background, unless the cached one will last for `needed_in_s`, or a request has just failed."""
        cached = self._ensure(key, client)
        early_s = 0 if cached.state.failure else needed_in_s
        if cached.state.next_request_at_s <= self._loop.time() + early_s:
            self._start_request(key, cached)

    def on_response(self, key: TokenKey, response: ReceiverResponded) -> None:
        if (cached := self._known.get(key)) is not None:
            cached.state = decide(cached.state, response, self._loop.time())

    def _is_usable(self, cached: _CachedToken) -> bool:
        return self._loop.time() < cached.state.usable_until_s

    def _ensure(self, key: TokenKey, client: OAuthClient) -> _CachedToken:
        cached = self._known.pop(key, None)
        if cached is None or cached.client != client:
            cached = _CachedToken(client)
        if len(self._known) >= _KNOWN_MAX:
            del self._known[next(iter(self._known))]  # the least recently used
        self._known[key] = cached
        return cached

    def _start_request(self, key: TokenKey, cached: _CachedToken) -> asyncio.Task[None]:
        if cached.request is None:
            cached.requested_at_s = self._loop.time()
            cached.request = self._loop.create_task(self._renew(key, cached), name="token request")
            self._requests.add(cached.request)
            cached.request.add_done_callback(self._requests.discard)
        return cached.request

    async def _renew(self, key: TokenKey, cached: _CachedToken) -> None:
        tenant, host, name = key
        try:
            response = read_token(await self._send(tenant, cached.client), asked_at_s=cached.requested_at_s, wall_s=time.time())
        finally:
            cached.request = None
        if isinstance(response, TokenRefused) and response.reason != cached.state.failure:
            log.warning("oauth_request_failed", tenant=tenant, host=host, client=name, error=response.reason)
        cached.state = decide(cached.state, response, self._loop.time())
