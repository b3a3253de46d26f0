"""Decides what follows each response of a token server or a receiver. It is pure, and the callback reference shows it as a table.

A call is sent, and so can use an attempt, only with a usable token. Without one it ends with the error `token`, and the node requeues it.

A 401 does not say whether the token was at fault. If one follows a success, the token was probably revoked, which is routine with a
server that allows one live token for each client. If the next is rejected too, or the same route rejects token after token, more tokens
would only use up the client's quota.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from typing import Final

# A token is renewed after this share of its lifetime, or replaced after this long if the server states none.
_LIFETIME_SHARE, _DEFAULT_USE_S = 0.9, 300.0
# A token that could not be renewed is given up this long before it expires, so that it does not expire on its way.
_EXPIRY_MARGIN_S: Final = 2.0
# A failure is remembered for at least this long, and tokens are dropped no more often.
_PAUSE_S_MIN: Final = 1.0
# The pauses are not whole seconds, or executors that revoke each other's tokens would stay in step, and the same one would always lose.
_REJECTED_PAUSE_S_FIRST, _REJECTED_PAUSE_S_MAX = 0.3, 900.0
_RETRY_AFTER_S_MAX: Final = 60.0
_REJECTING_ROUTES_MAX: Final = 64


@dataclass(frozen=True, slots=True)
class TokenIssued:
    """A token server's success. `lifetime_s` is None if it states none."""

    token: str = field(repr=False)
    asked_at_s: float
    lifetime_s: float | None


@dataclass(frozen=True, slots=True)
class TokenRefused:
    """Any other end of a token request. `reason` may be logged and stored."""

    reason: str
    retry_after_s: float = 0.0


@dataclass(frozen=True, slots=True)
class ReceiverResponded:
    """The response to a call that carried `token`. `route` is the call's URL without ids and query."""

    token: str = field(repr=False)
    route: str
    status: int
    retries_403: bool = False


@dataclass(frozen=True, slots=True)
class OAuthClientState:
    """What one executor knows about one client. Times are monotonic."""

    token: str = field(default="", repr=False)
    failure: str = ""  # of the latest token request
    asked_at_s: float = -math.inf
    usable_until_s: float = -math.inf
    next_request_at_s: float = -math.inf
    has_worked: bool = False  # whether a call has got a 2xx since a token last seemed revoked
    dropped_at_s: float = -math.inf
    pause_s: float = 0.0  # how old a rejected token must be to be dropped, unless it seems to have been revoked
    rejecting_routes: tuple[str, ...] = ()  # those whose 401 has dropped a token, and that have not returned 2xx since


def decide(state: OAuthClientState, response: TokenIssued | TokenRefused | ReceiverResponded, now_s: float) -> OAuthClientState:
    """Return a client's state after a response: which token its calls may use for how long, and when the next may be requested."""
    match response:
        case TokenIssued():
            return _adopt(state, response)
        case TokenRefused():
            wait_s = min(max(response.retry_after_s, _PAUSE_S_MIN), _RETRY_AFTER_S_MAX)
            return replace(state, failure=response.reason, next_request_at_s=now_s + wait_s)
        case ReceiverResponded() if response.token != state.token or state.usable_until_s <= now_s:
            return state
        case ReceiverResponded(status=401) | ReceiverResponded(status=403, retries_403=True):
            return _reject(state, response, now_s)
        case ReceiverResponded() if 200 <= response.status < 300:
            return _accept(state, response.route)
    return state


def _adopt(state: OAuthClientState, issued: TokenIssued) -> OAuthClientState:
    renew_after_s = usable_s = _DEFAULT_USE_S
    if issued.lifetime_s is not None:
        renew_after_s = issued.lifetime_s * _LIFETIME_SHARE
        usable_s = max(renew_after_s, issued.lifetime_s - _EXPIRY_MARGIN_S)
    return replace(
        state,
        token=issued.token,
        failure="",
        asked_at_s=issued.asked_at_s,
        usable_until_s=issued.asked_at_s + usable_s,
        next_request_at_s=issued.asked_at_s + renew_after_s,
    )


def _accept(state: OAuthClientState, route: str) -> OAuthClientState:
    if route in state.rejecting_routes:
        return replace(state, has_worked=True, pause_s=0.0, rejecting_routes=())
    return state if state.has_worked else replace(state, has_worked=True)


def _reject(state: OAuthClientState, response: ReceiverResponded, now_s: float) -> OAuthClientState:
    if now_s < state.dropped_at_s + _PAUSE_S_MIN:
        return state
    if response.status == 403 and (state.failure or state.next_request_at_s <= now_s):
        return state  # the token is being renewed already
    # A 403 among successes is usually about one object or a rate limit, so it never counts as a revocation.
    is_first_401 = response.status == 401 and response.route not in state.rejecting_routes
    seems_revoked = is_first_401 and state.has_worked
    if seems_revoked:
        state = replace(state, pause_s=0.0, has_worked=False)
    elif now_s < state.asked_at_s + state.pause_s:
        return state
    else:
        state = replace(state, pause_s=min(max(2 * state.pause_s, _REJECTED_PAUSE_S_FIRST), _REJECTED_PAUSE_S_MAX))
    if response.status == 403:  # other routes may accept the token, so it stays usable until it is replaced
        return replace(state, next_request_at_s=now_s, dropped_at_s=now_s)
    if is_first_401:
        state = replace(state, rejecting_routes=(*state.rejecting_routes, response.route)[-_REJECTING_ROUTES_MAX:])
    next_request_at_s = state.next_request_at_s if state.failure else now_s
    return replace(state, usable_until_s=-math.inf, next_request_at_s=next_request_at_s, dropped_at_s=now_s)
