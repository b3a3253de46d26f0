"""Object stores for tests. A store is a folder, unless `TEST_STORE_URL=s3://bucket` and the provider's variables name a real one, which
also takes `TESTS_USE_NETWORK=1`.

`MockBucket` imitates S3 on a loopback port, for tests of failures and of the requests that are made.
"""

from __future__ import annotations

import gzip
import os
import threading
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit

import pytest
from obstore.store import from_url

from wheelsched.services.blobs.storage_owner import OWNER_NAME, USERS_FOLDER


def store_url(folder: Path) -> str:
    """Return the URL of an empty store."""
    if given := os.environ.get("TEST_STORE_URL"):
        return f"{given}/{uuid.uuid4().hex}"
    folder.mkdir(exist_ok=True)
    return folder.as_uri()


def names_in(url: str) -> list[str]:
    """Return the names of the objects at `url`, apart from those that mark its owner and its users."""
    names = (found["path"] for found in from_url(url).list().collect())
    return sorted(name for name in names if name.partition("/")[0] not in (OWNER_NAME, USERS_FOLDER))


def archived(url: str) -> list[bytes]:
    """Return all lines of the archive at `url`."""
    store = from_url(url)
    return [line for name in names_in(url) if name.endswith(".gz") for line in gzip.decompress(bytes(store.get(name).bytes())).splitlines()]


@contextmanager
def out_of_reach(folder: Path) -> Iterator[None]:
    """Make a folder unusable during the block, by replacing it with a file."""
    folder.mkdir(exist_ok=True)
    away = folder.rename(folder.with_suffix(".away"))
    folder.touch()
    try:
        yield
    finally:
        folder.unlink()
        away.rename(folder)


class S3Request(NamedTuple):
    method: str
    key: str
    query: dict[str, str]
    is_conditional: bool


class S3Response(NamedTuple):
    status: int
    body: bytes = b""
    headers: tuple[tuple[str, str], ...] = ()


def s3_error(status: int, code: str, more: str = "") -> S3Response:
    return S3Response(status, f'<?xml version="1.0" encoding="UTF-8"?>\n<Error><Code>{code}</Code>{more}</Error>'.encode())


class MockBucket(ThreadingHTTPServer):
    """The bucket `s3://bucket`. `intercept(request)` runs first, on the request's thread; it may block, or return a response of its own."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _S3Handler)
        self.objects: dict[str, bytes] = {}
        self.parts: dict[int, bytes] = {}
        self.requests: list[S3Request] = []
        self.intercept: Callable[[S3Request], S3Response | None] = lambda _: None
        self.lock = threading.Lock()
        # With explicit credentials and an endpoint, obstore has no reason to look for an instance metadata service.
        self.environment = {
            "AWS_ACCESS_KEY_ID": "dummy",
            "AWS_SECRET_ACCESS_KEY": "dummy",
            "AWS_REGION": "us-east-1",
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self.server_port}",
            "AWS_ALLOW_HTTP": "true",
            "NO_PROXY": "127.0.0.1",
        }

    def respond(self, request: S3Request, byte_range: str, body: bytes) -> S3Response:
        method, key, query, is_conditional = request
        if "list-type" in query:
            return self._list(query.get("prefix", ""), query.get("delimiter", ""))
        if "uploads" in query:
            return S3Response(200, b"<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>")
        if "partNumber" in query:
            self.parts[int(query["partNumber"])] = body
            return S3Response(200)
        if "uploadId" in query and method == "POST":
            self.objects[key] = b"".join(part for _, part in sorted(self.parts.items()))
            return S3Response(200, b"<CompleteMultipartUploadResult><ETag>1</ETag></CompleteMultipartUploadResult>")
        if method == "PUT":
            if is_conditional and key in self.objects:
                return s3_error(412, "PreconditionFailed")
            self.objects[key] = body
            return S3Response(200)
        if key not in self.objects:
            return s3_error(404, "NoSuchKey")
        data = self.objects[key]
        if not byte_range:
            return S3Response(200, data)
        first, last = map(int, byte_range.removeprefix("bytes=").split("-"))
        return S3Response(206, data[first : last + 1], (("Content-Range", f"bytes {first}-{last}/{len(data)}"),))

    def _list(self, prefix: str, delimiter: str) -> S3Response:
        entries = set()
        for key, data in self.objects.items():
            if key.startswith(prefix) and delimiter and delimiter in key[len(prefix) :]:
                entries.add(f"<CommonPrefixes><Prefix>{key[: key.index(delimiter, len(prefix)) + 1]}</Prefix></CommonPrefixes>")
            elif key.startswith(prefix):
                entries.add(
                    f"<Contents><Key>{key}</Key><Size>{len(data)}</Size><LastModified>2026-01-03T04:05:06Z</LastModified></Contents>"
                )
        return S3Response(200, f"<ListBucketResult>{''.join(sorted(entries))}</ListBucketResult>".encode())


class _S3Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: MockBucket

    def _handle(self) -> None:
        url = urlsplit(self.path)
        bucket, _, key = unquote(url.path)[1:].partition("/")
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        request = S3Request(self.command, key, dict(parse_qsl(url.query, keep_blank_values=True)), "If-None-Match" in self.headers)
        self.server.requests.append(request)
        response = self.server.intercept(request) if bucket == "bucket" else s3_error(404, "NoSuchBucket")
        with self.server.lock:
            response = response or self.server.respond(request, self.headers.get("Range", ""), body)
        with suppress(ConnectionError):
            self.send_response(response.status)
            fixed = (("Content-Length", str(len(response.body))), ("ETag", '"1"'), ("Last-Modified", "Sat, 03 Jan 2026 04:05:06 GMT"))
            for name, value in fixed + response.headers:
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(b"" if self.command == "HEAD" else response.body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = _handle

    def log_message(self, *_arguments: object) -> None:
        pass


@contextmanager
def mock_bucket(monkeypatch: pytest.MonkeyPatch) -> Iterator[MockBucket]:
    """Serve a `MockBucket`, and point this process's AWS variables at it and at nothing else."""
    with MockBucket() as bucket:
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            monkeypatch.delenv(name)
        for name, value in bucket.environment.items():
            monkeypatch.setenv(name, value)
        threading.Thread(target=bucket.serve_forever, args=(0.01,), name="bucket", daemon=True).start()
        try:
            yield bucket
        finally:
            bucket.shutdown()
