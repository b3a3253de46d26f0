"""An enqueue outlasts whatever a proxy sends in a node's place, and its error names the cause."""

import asyncio
import json
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from wheelsched.client import AsyncClient, Backoff, Client, NewJob, http1
from wheelsched.core.errors import OutcomeUnknown, Unavailable, WheelschedError

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]

SOON = Backoff(initial_s=0.001, cap_s=0.002)
JOB = {"job_id": "job_1", "queue": "mail", "status": "QUEUED", "fire_at": "2027-01-01T00:00:00Z"}


def page(status, body=b"<html>", headers=b""):
    return b"HTTP/1.0 %d X\r\n%bContent-Length: %d\r\n\r\n%b" % (status, headers, len(body), body)


PAGES = {
    "404": page(404),
    "500": page(500),
    "522": page(522),
    "a code of its own": page(500, b'{"code":"NoUpstream"}'),
    "a list as the code": page(502, b'{"code":[]}'),
    "a number as the errors": page(502, b'{"errors":1}'),
    "deep nesting": page(502, b'{"a":' + b"[" * 200_000),
    "bad UTF-8": page(502, b'{"a":"\xff"}'),
    "a page with 200": page(200),
    "other JSON with 200": page(200, b'{"ok":true}'),
    "a success that is cut off": b'HTTP/1.0 200 X\r\n\r\n{"payload_ref":"hush","results":[{"job":{"job_id":"job_1"}',
}


class Proxy(BaseHTTPRequestHandler):
    """Sends the server's `pages`, and then responds as a node, but without a length."""

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.requests.append((self.path, self.headers["Idempotency-Key"], body))
        success = JOB | {"payload_ref": "blob_1"} if "blobs" in self.path else JOB
        if self.path.endswith(":batch"):
            success = {"results": [{"status": 201, "job": JOB} for _ in json.loads(body)["jobs"]]}
        with suppress(OSError):
            self.wfile.write(self.server.pages.pop() if self.server.pages else b"HTTP/1.0 200 X\r\n\r\n" + json.dumps(success).encode())


@pytest.fixture
def proxy():
    with ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as server:
        server.pages, server.requests, server.url = [], [], f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.005,)).start()
        yield server
        server.shutdown()


@pytest.mark.parametrize("name", PAGES)
def test_every_kind_of_enqueue_is_repeated_until_a_node_responds(proxy, name):
    with Client(proxy.url, backoff=SOON) as client:
        for enqueue in (
            lambda: client.jobs.create("mail"),
            lambda: client.jobs.create_many([NewJob("mail")])[0],
            lambda: client.jobs.create("mail", "x" * 100_000),
            lambda: client.jobs.close("job_1"),
        ):
            proxy.pages, proxy.requests = [PAGES[name]] * 6, []
            assert enqueue().job_id == "job_1"
            assert proxy.requests[:7] == proxy.requests[:1] * 7


@pytest.mark.parametrize("name", ["404", "522", "a page with 200"])
async def test_concurrent_creates_are_repeated_too(proxy, name):
    proxy.pages = [PAGES[name]] * 12
    async with AsyncClient(proxy.url, backoff=SOON) as client:
        jobs = await asyncio.gather(client.jobs.create("mail"), client.jobs.create("mail"))
    assert [job.job_id for job in jobs] == ["job_1"] * 2


@pytest.mark.parametrize(
    ("name", "kind", "cause"),
    [
        ("404", Unavailable, "returned 404: <html>; no node wrote this 404"),
        ("522", OutcomeUnknown, "returned 522: <html>"),
        ("a success that is cut off", OutcomeUnknown, "returned 200 with 58 bytes of an unknown type"),
    ],
)
def test_the_last_error_says_whether_the_job_may_exist(proxy, name, kind, cause):
    proxy.pages = [PAGES[name]]
    with Client(proxy.url, retries=0) as client, pytest.raises(kind, match=cause) as raised:
        client.jobs.create("mail")
    assert "hush" not in str(raised.value)


@pytest.mark.parametrize(
    ("response", "cause"),
    [
        (page(500, b'{"code":"internal","detail":"a bug"}'), "^a bug$"),
        (page(404, b'{"type":"urn:wheelsched:problem:later","code":"later","detail":"a new error"}'), "^a new error$"),
        (page(308, b"", b"Location: https://ada:hush@localhost/v1/jobs?token=hush\r\n"), "308: a redirect to https://localhost/v1/jobs; "),
    ],
    ids=["a node's 500", "a later node's 404", "a redirect"],
)
def test_other_errors_are_raised_at_once(proxy, response, cause):
    proxy.pages = [response]
    with Client(proxy.url) as client, pytest.raises(WheelschedError, match=cause):
        client.jobs.create("mail")


def test_only_a_body_with_a_plausible_length_may_be_large(proxy, monkeypatch):
    monkeypatch.setattr(http1, "BODY_BYTES_MAX", 100_000)
    monkeypatch.setattr(http1, "ANNOUNCED_BODY_BYTES_MAX", 300_000)
    body = json.dumps(JOB).encode().ljust(200_000)
    proxy.pages = [page(200, body), page(200, body * 2), b"HTTP/1.0 200 X\r\n\r\n" + body]
    with Client(proxy.url, retries=0) as client:
        for _ in range(2):
            with pytest.raises(OutcomeUnknown, match="the response has more than 100000 bytes"):
                client.jobs.create("mail")
        assert client.jobs.create("mail").job_id == "job_1"
