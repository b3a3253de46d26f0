"""An error names the reason why a bucket cannot be reached. The errors come from the real storage client."""

import asyncio

import pytest
from obstore.exceptions import GenericError
from obstore.store import S3Store

from tests.harness.certificates import Authority
from tests.harness.links import free_ports
from wheelsched.store.object_store_errors import describe

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]


async def error_of(endpoint, **options):
    keys = {"region": "test", "access_key_id": "test", "secret_access_key": "test"}
    store = S3Store("bucket", endpoint=endpoint, retry_config={"max_retries": 0}, client_options=options, **keys)
    with pytest.raises(GenericError) as raised:
        await asyncio.to_thread(store.get, "file")
    line = describe(raised.value, "s3://bucket", {})
    assert "\n" not in line and "{" not in line
    return line


async def error_from_server(protocol, tls=None, **options):
    async with await asyncio.get_running_loop().create_server(protocol, "127.0.0.1", ssl=tls) as server:
        return await error_of(f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}", **options)


@pytest.mark.parametrize(("scheme", "cause"), [("https", "connection was refused"), ("http", "AWS_ALLOW_HTTP=true")])
async def test_a_closed_port_and_forbidden_plain_http_are_named(scheme, cause):
    assert cause in await error_of(f"{scheme}://127.0.0.1:{free_ports(1)[0]}")


@pytest.mark.linux
@pytest.mark.parametrize(
    ("trusted", "name", "days", "cause"),
    [("other", "IP:127.0.0.1", 2, "SSL_CERT_FILE"), ("ca", "DNS:other", 2, "another host name"), ("ca", "IP:127.0.0.1", -1, "has expired")],
)
async def test_the_problem_with_a_certificate_is_named(trusted, name, days, cause, tmp_path, monkeypatch):
    authorities = {each: Authority(tmp_path, each) for each in ("ca", "other")}
    monkeypatch.setenv("SSL_CERT_FILE", authorities[trusted].ca_file)
    assert cause in await error_from_server(asyncio.Protocol, authorities["ca"].issue("s3", name, days=days).server_context())


async def test_a_server_without_tls_is_named():
    class PlainHttp(asyncio.Protocol):
        def connection_made(self, transport):
            transport.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")

    assert "does not use TLS" in await error_from_server(PlainHttp)


async def test_a_timeout_is_named():
    assert "timed out" in await error_from_server(asyncio.Protocol, timeout="200ms")


def test_the_name_of_an_object_is_not_taken_for_a_cause():
    error = OSError("failed\n\nuri: https://s3/TimedOut,\ninner: HttpError {\nsource: Other,\n}")
    assert describe(error, "s3://bucket", {}) == "failed"
