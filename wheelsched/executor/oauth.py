"""Gets and caches OAuth 2.0 bearer tokens with the client credentials grant (RFC 6749, sections 4.4 and 5).

A token server may echo credentials anywhere in its response, so an error repeats only its status and a known error code.
"""

from __future__ import annotations

import asyncio
import math
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import msgspec

from wheelsched.executor.oauth_clients import OAuthClient
from wheelsched.executor.outcomes import CallbackHttpResponse, CallbackTransportFailure

TOKEN_REQUEST_S: Final = 10.0
TOKEN_RESPONSE_BYTES_MAX: Final = 64 * 1024
_TOKEN: Final = re.compile(r"[!-~]{1,16384}")
# A token is used for this share of its lifetime, or for this long if the server states none.
_LIFETIME_SHARE, _DEFAULT_USE_S = 0.9, 300.0
# A failure is remembered for this long, and tokens are dropped no more often, so that failing calls cannot flood the token server.
_PAUSE_S: Final = 1.0
_KNOWN_MAX: Final = 10_000
# The codes of section 5.2, and those of section 4.1.2.1 that token servers use too.
_ERROR_CODES: Final = frozenset({
    "invalid_request", "invalid_client", "invalid_grant", "unauthorized_client", "unsupported_grant_type", "invalid_scope",
    "access_denied", "server_error", "temporarily_unavailable",
})  # fmt: skip

TokenKey = tuple[str, str, str]  # the tenant, the receiver's host and the secret's name
_Result = CallbackHttpResponse | CallbackTransportFailure


class TokenUnavailable(Exception):
    """The token server issued no usable token. The message may be stored with a job."""


class _TokenResponse(msgspec.Struct):
    access_token: str
    token_type: str = "bearer"
    expires_in: float | None = None


class _TokenErrorResponse(msgspec.Struct):
    error: str


@dataclass(slots=True, repr=False)
class _CachedToken:
    """A client's token or, if that is empty, its latest failure. Either is good until `until_s`.

    A token that cannot be renewed then is kept until `expires_at_s`.
    """

    client: OAuthClient
    token: str = ""
    failure: str = ""
    until_s: float = -math.inf
    expires_at_s: float = -math.inf
    dropped_at_s: float = -math.inf
    request: asyncio.Task[None] | None = None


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

    async def get(self, key: TokenKey, client: OAuthClient) -> str:
        """Return a token, or raise `TokenUnavailable`. Concurrent callers share one request, which outlives any that gives up."""
        cached = self._ensure(key, client)
        if cached.until_s <= self._loop.time():
            await asyncio.shield(self._start_request(key, cached))
        if not cached.token:
            raise TokenUnavailable(cached.failure)
        return cached.token

    def fetch_ahead(self, key: TokenKey, client: OAuthClient, needed_in_s: float) -> None:
        """Request a token in the background, unless the cached one will last for `needed_in_s`."""
        cached = self._ensure(key, client)
        if cached.until_s <= self._loop.time() + needed_in_s:
            self._start_request(key, cached)

    def on_rejected(self, key: TokenKey, token: str) -> None:
        """Stop using a token that got 401, unless it has been replaced already."""
        cached, now_s = self._known.get(key), self._loop.time()
        if cached is not None and cached.token == token and cached.dropped_at_s + _PAUSE_S <= now_s:
            cached.until_s = cached.expires_at_s = cached.dropped_at_s = now_s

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
            cached.request = self._loop.create_task(self._renew(key[0], cached), name="token request")
            self._requests.add(cached.request)
            cached.request.add_done_callback(self._requests.discard)
        return cached.request

    async def _renew(self, tenant: str, cached: _CachedToken) -> None:
        asked_at_s = self._loop.time()
        try:
            cached.token, use_s, lifetime_s = _read_token(await self._send(tenant, cached.client))
            cached.until_s, cached.expires_at_s = asked_at_s + use_s, asked_at_s + lifetime_s
        except TokenUnavailable as error:
            cached.until_s = max(cached.until_s, self._loop.time() + _PAUSE_S)
            if cached.expires_at_s < cached.until_s:
                cached.token, cached.failure = "", str(error)
        finally:
            cached.request = None


def _read_token(result: _Result) -> tuple[str, float, float]:
    """Return the token in a token server's response, the seconds until its renewal, and its lifetime, or raise `TokenUnavailable`."""
    if isinstance(result, CallbackTransportFailure):
        raise TokenUnavailable(_describe_failure(result))
    if not 200 <= result.status < 300:
        raise TokenUnavailable(f"the token server returned {result.status} {_error_code(result.body)}".rstrip())
    with suppress(msgspec.DecodeError, UnicodeError, RecursionError):
        issued = msgspec.json.decode(result.body, type=_TokenResponse, strict=False)  # some servers send `expires_in` as a string
        if issued.token_type.lower() == "bearer" and _TOKEN.fullmatch(issued.access_token):
            if issued.expires_in is not None and 0 < issued.expires_in < math.inf:
                return issued.access_token, issued.expires_in * _LIFETIME_SHARE, issued.expires_in
            return issued.access_token, _DEFAULT_USE_S, _DEFAULT_USE_S
    raise TokenUnavailable(f"the token server returned {result.status} without a valid bearer token")


def _describe_failure(failure: CallbackTransportFailure) -> str:
    if failure.trouble == "timeout":
        return f"the token server did not respond within {TOKEN_REQUEST_S:g} s"
    if failure.is_unsent or failure.trouble in ("address-refused", "secret-missing"):
        return failure.text
    return "the token server's response was incomplete or not valid HTTP"


def _error_code(body: bytes) -> str:
    with suppress(msgspec.DecodeError, UnicodeError, RecursionError):
        if (code := msgspec.json.decode(body, type=_TokenErrorResponse).error) in _ERROR_CODES:
            return code
    return ""
