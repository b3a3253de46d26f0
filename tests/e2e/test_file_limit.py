"""Clients cannot take the open files that a node needs to stay up."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from http_calls import Http, wait_until

from wheelsched.core.settings import StoreSettings
from wheelsched.store.disk_space import DiskSpaceMonitor

FILES_MAX = 256


@pytest.mark.linux
def test_connections_beyond_what_the_file_limit_leaves_get_503(tmp_path):
    node = [Path(sys.executable).with_name("wheelsched"), "dev", "--port", "0", "--json", "--data-dir", tmp_path / "data"]
    command = ["sh", "-c", f'ulimit -n {FILES_MAX} && exec "$@"', "sh", *node]
    log_path = tmp_path / "log"
    with log_path.open("w") as log, subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log) as process, ExitStack() as stack:
        stack.callback(process.kill)
        url = json.loads(process.stdout.readline())["url"]
        first = stack.enter_context(Http(url))
        first.get("/livez")
        assert "connections_max" not in log_path.read_text()
        statuses = []
        for _ in range(FILES_MAX + 50):
            client = stack.enter_context(socket.create_connection(("127.0.0.1", urlsplit(url).port), timeout=30))
            client.sendall(b"GET /v1/session HTTP/1.1\r\nHost: node\r\n\r\n")
            statuses.append(client.recv(4096)[9:12])
        assert statuses == [b"200"] * (FILES_MAX // 2 - 1) + [b"503"] * (FILES_MAX // 2 + 51)
        assert first.create()["status"] == "QUEUED"
        wait_until(lambda: f"connections_max={FILES_MAX // 2}" in log_path.read_text(), timeout_s=60)


def test_a_size_that_cannot_be_measured_keeps_its_last_value(tmp_path):
    disk = DiskSpaceMonitor(tmp_path, tmp_path / "unreadable", StoreSettings(), lambda _: (2**40, 2**40))
    disk.used_bytes = 7
    disk.check()
    assert (disk.used_bytes, disk.writable) == (7, True)
