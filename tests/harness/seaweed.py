"""Runs SeaweedFS, a real S3-compatible server, on loopback ports."""

from __future__ import annotations

import json
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from obstore.store import S3Store

from tests.harness.links import free_ports

BUCKET = "backups"
KEY_ID, SECRET = "test-key-id", "test-secret-that-must-not-be-logged"
START_S_MAX = 120


@dataclass
class Seaweed:
    process: subprocess.Popen[bytes]
    environment: dict[str, str]  # with explicit credentials and an endpoint, obstore looks for no instance metadata service
    url: str = f"s3://{BUCKET}/cluster"


@contextmanager
def run_seaweed(folder: Path, *, s3_host: str = "127.0.0.1") -> Iterator[Seaweed]:
    if shutil.which("weed") is None:
        pytest.skip("no weed; it comes with SeaweedFS")
    (folder / "data").mkdir(parents=True)
    identity = {"name": "test", "credentials": [{"accessKey": KEY_ID, "secretKey": SECRET}], "actions": ["Admin", "Read", "Write", "List"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
    names = [f"{server}.{port}" for server in ("master", "volume", "filer", "s3") for port in ("port", "port.grpc")]
    ports = dict(zip(names, free_ports(len(names)), strict=True))
    command = [
        *("weed", "server", "-s3", f"-dir={folder / 'data'}", f"-s3.config={folder / 's3.json'}"),
        *("-ip=127.0.0.1", "-ip.bind=127.0.0.1", f"-s3.ip.bind={s3_host}", "-master.telemetry=false", "-s3.port.iceberg=0"),
        *("-master.peers=none", "-master.volumeSizeLimitMB=256", "-volume.max=64", "-volume.minFreeSpace=0"),
        *("-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"),
        *(f"-{name}={port}" for name, port in ports.items()),
    ]
    endpoint = f"http://{s3_host}:{ports['s3.port']}"
    environment = {"AWS_ACCESS_KEY_ID": KEY_ID, "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_REGION": "us-east-1"}
    environment |= {"AWS_ENDPOINT_URL": endpoint, "AWS_ALLOW_HTTP": "true", "NO_PROXY": "127.0.0.1"}
    with (folder / "log").open("wb") as log, subprocess.Popen(command, cwd=folder, stdout=log, stderr=log) as process:
        try:
            _wait_writable(endpoint, process, folder / "log")
            yield Seaweed(process, environment)
        finally:
            process.kill()


def _wait_writable(endpoint: str, process: subprocess.Popen[bytes], log: Path) -> None:
    """Wait until an object can be written. The first write by an administrator creates the bucket."""
    store = S3Store(
        BUCKET,
        endpoint=endpoint,
        region="us-east-1",
        access_key_id=KEY_ID,
        secret_access_key=SECRET,
        client_options={"allow_http": True},
        retry_config={"max_retries": 0},
    )
    give_up = time.monotonic() + START_S_MAX
    while True:
        try:
            store.put("ready", b"ready")
            return
        except Exception as error:
            if process.poll() is not None or time.monotonic() > give_up:
                raise AssertionError(f"SeaweedFS did not start:\n{log.read_text(errors='replace')[-2_000:]}") from error
            time.sleep(0.2)
