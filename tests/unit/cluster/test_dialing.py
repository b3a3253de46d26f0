"""Dialing on the loop that nodes really run on."""

from __future__ import annotations

import asyncio
import socket

import pytest
import uvloop

from tests.harness.meeting import MeetingNode
from wheelsched.cluster.transport.connection import PeerConnection
from wheelsched.cluster.transport.peer import PeerAddress


def test_a_dial_that_is_cancelled_as_it_connects_does_not_hold_up_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    """As by its timeout, when the loop has stood still for some seconds."""

    async def dial_and_stop(port: int) -> None:
        transport, is_made, connection_made = (
            MeetingNode("n1", names=("n1", "n2")).transport,
            asyncio.Event(),
            PeerConnection.connection_made,
        )

        def made_too_late(wire: PeerConnection, connection: asyncio.BaseTransport) -> None:
            connection_made(wire, connection)
            transport._dial_tasks[2].cancel()
            transport._dial_tasks[2].add_done_callback(lambda _: is_made.set())

        monkeypatch.setattr(PeerConnection, "connection_made", made_too_late)
        transport.set_peers({2: PeerAddress("n2", "127.0.0.1", port)})
        running = asyncio.create_task(transport.run())
        await is_made.wait()
        running.cancel()
        await asyncio.wait({running}, timeout=20)
        assert running.done()

    with socket.create_server(("127.0.0.1", 0)) as peer:
        uvloop.run(dial_and_stop(peer.getsockname()[1]))
