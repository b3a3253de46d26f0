"""Which callbacks go through `executor.proxy`, and who sees its password."""

from base64 import b64encode

import pytest
from structlog.testing import capture_logs

from tests.harness.node import make_settings
from tests.integration.callbacks.test_connect_ahead import HOST, Shop, expected, status_of
from tests.support.receivers import Receiver, a_callback, answer
from wheelsched.executor.connections.proxy import OutboundProxy
from wheelsched.executor.destinations import destination_of
from wheelsched.runtime.config import load_settings
from wheelsched.runtime.config_checks import find_contradictions

pytestmark = pytest.mark.slow
PASSWORD = "hush:@%41/€"
ENCODED = b64encode(f"ada:{PASSWORD}".encode()).decode()


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    return Shop(tmp_path_factory.mktemp("shop"))


@pytest.fixture
def auth_file(tmp_path):
    (file := tmp_path / "proxy").write_bytes(f"ada:{PASSWORD}\r\n".encode())
    return file


@pytest.mark.parametrize("name", ["Shop.example", ".shop.example"])
def test_a_name_includes_its_subdomains_and_an_address_only_itself(name):
    settings = load_settings(
        environment={"WHEELSCHED_EXECUTOR__NO_PROXY": f"[{name}, 127.0.0.1, '0.2']"}, overrides={"executor.proxy": "http://proxy.example"}
    )
    proxy = OutboundProxy("http://proxy.example", settings.executor.no_proxy, "")
    direct = ["shop.example", "a.b.SHOP.example.:8", "127.0.0.1"]
    hosts = [*direct, "myshop.example", "shop.example.test", "127.0.0.2"]
    assert [host for host in hosts if proxy.url_for(destination_of(f"https://{host}/")) is None] == direct


@pytest.mark.parametrize("is_allowed", [True, False])
async def test_a_host_in_no_proxy_is_called_directly_and_its_address_is_checked(shop, auth_file, is_allowed):
    async with (
        Receiver() as proxy,
        shop.receiver() as receiver,
        shop.sender(["127.0.0.1/32"] * is_allowed, proxy=proxy.url, no_proxy=[HOST], proxy_auth_file=str(auth_file)) as sender,
    ):
        for _ in ("new", "reused"):
            assert (await sender.call(a_callback("http://far.example/"))).status == 200
        assert (await sender.connect_ahead(expected(receiver), 30) is not None) is is_allowed
        if is_allowed:
            assert await status_of(sender, expected(receiver)) == 200
            assert "Proxy-Authorization" not in receiver.received[0].headers
        else:
            assert (await sender.call(a_callback(expected(receiver).url))).trouble == "address-refused"
    assert receiver.connections == is_allowed and "far.example" not in shop.lookups
    assert [request.headers["Proxy-Authorization"] for request in proxy.received] == [f"Basic {ENCODED}"] * 2


@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize("echo", [PASSWORD, ENCODED], ids=["plain", "encoded"])
async def test_a_password_that_the_proxy_echoes_is_masked(shop, auth_file, scheme, echo):
    async with (
        Receiver([answer(407, echo.encode()).replace(b"Said", echo.encode())]) as proxy,
        shop.sender(proxy=proxy.url, proxy_auth_file=str(auth_file)) as sender,
    ):
        stored = repr(await sender.call(a_callback(f"{scheme}://far.example/")))
    assert "****" in stored and echo[:4] not in stored


def test_a_changed_password_is_used_and_a_broken_file_is_not(auth_file, monkeypatch):
    monkeypatch.setattr("wheelsched.executor.connections.proxy.FRESH_S", 0)
    proxy = OutboundProxy("http://proxy.example", (), str(auth_file))
    with capture_logs() as logs:
        for text, password in (("ada:one", "one"), ("ada:two", "two"), ("hush", "two")):
            auth_file.write_text(text)
            assert proxy.url_for(destination_of("http://far.example")).password == password
    assert [line["event"] for line in logs] == ["proxy_auth_file_unusable"] and "hush" not in repr(logs)


@pytest.mark.parametrize("content", [b"", b"ada", b"ada:one\ntwo", b"ada:\xff"])
def test_a_node_does_not_start_with_an_invalid_file(auth_file, content):
    settings = make_settings({"executor": {"proxy": "http://proxy.example", "proxy_auth_file": str(auth_file)}})
    auth_file.write_bytes(content)
    assert "USER:PASSWORD" in dict(find_contradictions(settings))["executor.proxy_auth_file"]
