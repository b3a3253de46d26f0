"""One tenant's recent broadcast messages, numbered in a single sequence across all of its channels."""

from __future__ import annotations

import heapq
from bisect import bisect_right
from collections import OrderedDict, deque
from collections.abc import Sequence
from itertools import islice
from operator import attrgetter
from typing import Final

import msgspec

from wheelsched.core import limits

# The memory that a message takes besides its payload, so that tiny messages are limited too.
MESSAGE_OVERHEAD_BYTES: Final = 512
# Beyond this many channels, the least recently used is forgotten along with its messages.
CHANNELS_MAX: Final = 10_000

# A reader's place: the buffer's epoch, and the number of the last message that the reader has passed.
Position = tuple[int, int]
# Positions for a reader without a cursor. No buffer has these epochs.
OLDEST: Final[Position] = (0, 0)
NOW: Final[Position] = (-1, 0)


class BroadcastPage(msgspec.Struct, array_like=True, frozen=True):
    """Messages as (channel, payload), the position after them, and whether the reader may have missed earlier ones."""

    messages: list[tuple[str, bytes]]
    position: Position
    missed: bool
    numbers: list[int] = []  # of the messages

    @property
    def size_bytes(self) -> int:
        return sum(len(payload) for _, payload in self.messages)


class _Message(msgspec.Struct, gc=False):
    number: int
    channel: str
    payload: bytes
    expires_at_ms: int
    key: str  # the request's idempotency key, on its last message


class _Channel(msgspec.Struct):
    messages: deque[_Message]
    last_number: int = 0
    expires_at_ms: int = 0
    dropped_through: int = 0


_number_of: Final = attrgetter("number")


class BroadcastBuffer:
    """Keeps messages until they expire or newer ones displace them.

    A channel outlives its displaced messages, so that a flood in one channel does not report a loss to the readers of another. Once a
    channel is forgotten, any reader whose position is older than its last message is told that it may have missed some.

    Args:
        epoch: A positive number that tells this buffer's positions from those of the tenant's earlier buffers.
    """

    def __init__(self, epoch: int) -> None:
        self._epoch = epoch
        self._messages: deque[_Message] = deque()
        self._channels: OrderedDict[str, _Channel] = OrderedDict()  # least recently published first
        self._keys: set[str] = set()
        self._last_number = 0
        self._forgotten_through = 0
        self.size_bytes = 0

    @property
    def channel_count(self) -> int:
        return len(self._channels)

    def append(self, messages: Sequence[tuple[str, bytes]], key: str, now_ms: int) -> None:
        """Add the messages of one request, unless the buffer still holds those of a request with the same idempotency key."""
        if key in self._keys:
            return
        self._keys.add(key)
        expires_at_ms = now_ms + limits.BROADCAST_KEEP_S * 1_000
        for name, payload in messages:
            self._last_number += 1
            message = _Message(self._last_number, name, payload, expires_at_ms, "")
            channel = self._channels.get(name)
            if channel is None:
                channel = self._channels[name] = _Channel(deque())
            self._channels.move_to_end(name)
            channel.messages.append(message)
            channel.last_number, channel.expires_at_ms = message.number, expires_at_ms
            self._messages.append(message)
            self.size_bytes += len(payload) + MESSAGE_OVERHEAD_BYTES
        self._messages[-1].key = key
        while self.size_bytes > limits.BROADCAST_TENANT_BYTES_MAX:
            self.drop_oldest()
        while len(self._channels) > CHANNELS_MAX:
            self._forget_idlest_channel()

    def read(self, names: Sequence[str], position: Position, limit: int) -> BroadcastPage:
        """Return up to `limit` messages of these channels that follow `position`, in the order published."""
        channels = [self._channels[name] for name in names if name in self._channels]
        epoch, after = position
        if epoch == self._epoch:
            missed = after < self._forgotten_through or any(after < channel.dropped_through for channel in channels)
        else:
            after, missed = self._last_number if position == NOW else 0, position not in (NOW, OLDEST)
        unread = (islice(each.messages, bisect_right(each.messages, after, key=_number_of), None) for each in channels)
        found: list[tuple[str, bytes]] = []
        numbers: list[int] = []
        size_bytes = 0
        for message in heapq.merge(*unread, key=_number_of):
            size_bytes += len(message.payload)
            if len(found) == limit or size_bytes > limits.BROADCAST_REQUEST_BYTES_MAX:
                return BroadcastPage(found, (self._epoch, message.number - 1), missed, numbers)
            found.append((message.channel, message.payload))
            numbers.append(message.number)
        return BroadcastPage(found, (self._epoch, self._last_number), missed, numbers)

    def payloads(self, epoch: int, numbers: Sequence[int]) -> list[bytes] | None:
        """Return the payloads of the messages with these ascending numbers, or None if one of them has been dropped."""
        first = self._last_number - len(self._messages) + 1
        return [self._messages[number - first].payload for number in numbers] if epoch == self._epoch and numbers[0] >= first else None

    def expire(self, now_ms: int) -> None:
        """Drop the messages that are too old, and the channels that have had no newer ones."""
        while self._channels and next(iter(self._channels.values())).expires_at_ms <= now_ms:
            self._forget_idlest_channel()
        while self._messages and self._messages[0].expires_at_ms <= now_ms:
            self.drop_oldest()

    def drop_oldest(self) -> None:
        message = self._messages.popleft()
        channel = self._channels[message.channel]
        channel.messages.popleft()
        channel.dropped_through = message.number
        self._keys.discard(message.key)
        self.size_bytes -= len(message.payload) + MESSAGE_OVERHEAD_BYTES

    def _forget_idlest_channel(self) -> None:
        name, channel = next(iter(self._channels.items()))
        while channel.messages:
            self.drop_oldest()
        del self._channels[name]
        self._forgotten_through = channel.last_number
