"""A node also serves on a Unix socket. In a long path, it binds the socket through a descriptor, which another file may get next."""

import asyncio
import socket

import pytest

from tests.harness.serving import serving

pytestmark = pytest.mark.linux


@pytest.fixture
def listener(tmp_path, monkeypatch):
    """The socket `data/socket`, which was bound under a name that now leads through a file."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "data").mkdir()
    (tmp_path / "link").symlink_to("data")
    listener = socket.socket(socket.AF_UNIX)
    listener.bind("link/socket")
    (tmp_path / "link").unlink()
    (tmp_path / "link").touch()
    return listener


async def test_it_listens_although_the_sockets_name_is_no_longer_valid(listener):
    async with serving() as api:
        await api.server.listen_on(listener)
        reader, writer = await asyncio.open_unix_connection("data/socket")
        writer.write(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert await reader.readline() == b"HTTP/1.1 200 OK\r\n"
        writer.close()
