"""One connection of the asyncio transport."""

from __future__ import annotations

import asyncio
import math
import socket
from contextlib import suppress
from typing import cast

from wheelsched.client.connection_pool import IDLE_S_MAX, WRITE_BYTES_MAX, Connection
from wheelsched.client.http1 import InvalidResponse
from wheelsched.client.transport import Exchanged, Request


class AsyncConnection(Connection[float], asyncio.Protocol):
    """Fails a request at its deadline, and closes itself when it has been idle for too long.

    One timer serves both. It is moved only when it fires or a request needs an earlier one, so most requests set no timer.
    """

    _transport: asyncio.Transport
    owner: object = None  # It is kept alive for as long as the connection.

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__()
        self._loop = loop
        self._response: asyncio.Future[Exchanged] | None = None
        self._unsent: memoryview | None = None
        self._is_paused = self._is_closed = False
        self._timer: asyncio.TimerHandle | None = None
        self._deadline_s = self._timer_at_s = math.inf

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self.socket = transport.get_extra_info("socket")

    def is_quiet(self) -> bool:
        return not (self._is_closed or self._transport.is_closing())

    def close(self) -> None:
        self._unsent = None
        self._set_timer(math.inf)
        if not self._is_closed:
            self._is_closed = True
            self._transport.abort()

    def exchange(self, head: bytes, request: Request, began_s: float) -> asyncio.Future[Exchanged]:
        if not self.is_quiet():
            raise InvalidResponse("the server closed the connection without a response")
        response = self._response = self._loop.create_future()
        self._deadline_s = began_s + request.timeout_s
        if self._timer is None or self._deadline_s < self._timer_at_s:
            self._set_timer(min(self._deadline_s, self._loop.time() + IDLE_S_MAX))
        body = request.body or b""
        if len(body) <= WRITE_BYTES_MAX:
            self._transport.write(head + body)
        else:
            self._transport.write(head)
            self._unsent = memoryview(body)
            self._write_more()
        return response

    def _write_more(self) -> None:
        """Write one piece of a large body in each iteration, so that copying and encrypting it does not hold up the event loop."""
        if self._unsent is not None and not self._is_paused and self.is_quiet():
            piece, self._unsent = self._unsent[:WRITE_BYTES_MAX], self._unsent[WRITE_BYTES_MAX:] or None
            self._transport.write(piece)
            self._loop.call_soon(self._write_more)

    def pause_writing(self) -> None:
        self._is_paused = True

    def resume_writing(self) -> None:
        self._is_paused = False
        self._loop.call_soon(self._write_more)

    def data_received(self, data: bytes) -> None:
        if (waiting := self._response) is None:
            self.close()  # These bytes belong to no request.
            return
        try:
            response = self.reader.feed(data)
        except InvalidResponse as error:
            self._fail(error)
            return
        if response is not None:
            self._response = None
            if self._unsent is not None or (self.reader.stays_open and self._transport.get_write_buffer_size()):
                self.reader.stays_open = False  # The server has responded before it read the whole request.
            if not waiting.done():
                waiting.set_result(response)

    def connection_lost(self, error: Exception | None) -> None:
        was_closed_here, self._is_closed = self._is_closed, True
        if was_closed_here:
            self._fail(ConnectionAbortedError("the client was closed"))
        elif error is not None:
            self._fail(error if isinstance(error, OSError) else ConnectionError(error))
        elif self._response is not None:
            self.data_received(b"")
        self.close()

    def _fail(self, error: OSError) -> None:
        waiting, self._response = self._response, None
        if waiting is not None and not waiting.done():
            waiting.set_exception(error)

    def _set_timer(self, at_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None if at_s == math.inf else self._loop.call_at(at_s, self._on_timer)
        self._timer_at_s = at_s

    def _on_timer(self) -> None:
        now_s = max(self._timer_at_s, self._loop.time())  # An event loop may round a timer down.
        if self._response is None:
            due_s = self.idle_since_s + IDLE_S_MAX
            if due_s <= now_s:
                self.close()
            else:
                self._set_timer(min(due_s, now_s + IDLE_S_MAX))
        elif self._deadline_s <= now_s:
            self._fail(TimeoutError())
        else:
            self._set_timer(min(self._deadline_s, now_s + IDLE_S_MAX))

    def stop_sending(self) -> None:
        """End a long poll from any thread. Its descriptor stays open, because only the event loop may close that."""
        with suppress(OSError, ValueError), self.socket.dup() as copy:
            if self.socket.fileno() < 0:  # The loop has just closed it, so the copy may be of another socket.
                return
            copy.shutdown(socket.SHUT_WR)
