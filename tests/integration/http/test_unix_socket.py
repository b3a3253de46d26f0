"""A node also serves on a Unix socket, whose directory may have a path that is too long for a socket's address."""

import asyncio
import os
import socket

import pytest

from tests.harness.serving import serving
from wheelsched.core.data_dirs import SOCKET_FILE, socket_path

pytestmark = pytest.mark.linux


async def test_it_listens_although_the_descriptor_in_the_sockets_name_now_belongs_to_a_file(tmp_path):
    directory = tmp_path / ("long" * 30)
    (directory / SOCKET_FILE).parent.mkdir(parents=True)
    async with serving() as api:
        listener = socket.socket(socket.AF_UNIX)
        with socket_path(str(directory)) as name:
            listener.bind(name)
        with open(os.devnull) as other:
            assert name.startswith(f"/proc/self/fd/{other.fileno()}/")
            await api.server.listen_on(listener)
        with socket_path(str(directory)) as name:
            reader, writer = await asyncio.open_unix_connection(name)
        writer.write(b"GET /v1/session HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert await reader.readline() == b"HTTP/1.1 200 OK\r\n"
        writer.close()
