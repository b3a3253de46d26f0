"""The errors for a request that a peer did not execute. One that was sent but got no response raises `core.errors.OutcomeUnknown`."""

from __future__ import annotations

from wheelsched.core.errors import Unavailable


class PeerNotConnected(Unavailable):
    """The request was not sent, so it is safe to retry it on any node."""


class PeerBusy(Unavailable):
    """The peer is connected but overloaded. The request was not executed."""
