"""Single sign-on with the files in `conf/proxies/`: Chromium, real nginx and oauth2-proxy, and a stand-in identity provider on loopback."""

from __future__ import annotations

import asyncio
import os
import re
import secrets
import shutil
import socket
import subprocess
import uuid
from contextlib import AsyncExitStack, contextmanager, suppress

import pytest
from aiohttp import test_utils
from http_calls import wait_until
from playwright.async_api import expect

from tests.harness.browser import CHROMIUM, User, ask_now, open_browser, open_page
from tests.harness.callers import ADMIN
from tests.harness.certificates import Authority
from tests.harness.identity_provider import IdentityProvider
from tests.harness.links import free_ports
from tests.harness.proxies import CONF, nginx_command
from wheelsched.client import AsyncClient
from wheelsched.testing import open_test_node

NGINX, OAUTH2_PROXY = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin"), shutil.which("oauth2-proxy")
pytestmark = [
    pytest.mark.linux,
    pytest.mark.blocking_allowed,
    pytest.mark.skipif(not (CHROMIUM and NGINX and OAUTH2_PROXY), reason="needs chromium, nginx and oauth2-proxy (from conda-forge)"),
]
PAUSE = "headers => fetch('/v1/queues/sms:pause', {method: 'POST', headers}).then(response => response.status)"


def configured(name, replacements):
    """Return a shipped configuration with its example addresses and tokens replaced, each of which must be there."""
    text = (CONF / name).read_text()
    for pattern, value in replacements.items():
        text, count = re.subn(pattern, value, text)
        assert count, pattern
    assert not re.search(r"[a-z0-9]\.example\.org", text)
    return text


@contextmanager
def running(command, **options):
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def is_listening(process, port):
    assert process.poll() is None, f"{process.args[0]} did not start"
    with suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False


@pytest.fixture
async def site(tmp_path):
    """Yield the proxy's URL, the identity provider, and an admin's client that bypasses the proxy."""
    (tmp_path / "admin").write_text(ADMIN)
    authority = Authority(tmp_path)
    certificate = authority.issue("node", "DNS:wheelsched", "IP:127.0.0.1")
    http = {"behind_proxy": True, "tls": {"cert_file": certificate.cert_file, "key_file": certificate.key_file}}
    settings = {"auth": {"mode": "token", "admin_token_file": str(tmp_path / "admin")}, "http": http}
    provider, (port, auth_port) = IdentityProvider(), free_ports(2)
    async with AsyncExitStack() as stack:
        node = await stack.enter_async_context(open_test_node(serve=True, settings=settings))
        admin = await stack.enter_async_context(AsyncClient(node.url.replace("http:", "https:"), token=ADMIN, ca_file=authority.ca_file))
        issuer = await stack.enter_async_context(test_utils.TestServer(provider.app))
        tokens = {}
        for tenant in ("acme", "bolt"):
            await admin.tenants.put(tenant)
            for role, scopes in (("operators", ["read", "operate", "produce"]), ("viewers", ["read"])):
                tokens[f"{tenant}_{role}_token".upper()] = (await admin.tokens.create(f"sso-{role}", scopes=scopes, tenant=tenant)).token
        addresses = {"127.0.0.1:4180": f"127.0.0.1:{auth_port}", "jobs.example.org": f"127.0.0.1:{port}"}
        (tmp_path / "cfg").write_text(configured("oauth2-proxy.cfg", addresses | {"https://login.example.org": str(issuer.make_url(""))}))
        own = {
            r"n\d\.example\.org:8080": node.url.removeprefix("http://"),
            "/etc/wheelsched/ca.pem": authority.ca_file,
            "listen 443": f"listen 127.0.0.1:{port}",
            "/etc/wheelsched/proxy.pem": str(authority.issue("proxy", "IP:127.0.0.1").both_file),
            **tokens,
        }
        environment = {"OAUTH2_PROXY_CLIENT_SECRET": "unchecked", "OAUTH2_PROXY_COOKIE_SECRET": secrets.token_hex(16)}
        auth = stack.enter_context(running([OAUTH2_PROXY, "--config", tmp_path / "cfg"], env=environment))
        nginx = stack.enter_context(running([NGINX, *nginx_command(tmp_path, configured("nginx-sso.conf", addresses | own))]))
        await asyncio.to_thread(wait_until, lambda: is_listening(auth, auth_port) and is_listening(nginx, port), timeout_s=90)
        yield f"https://127.0.0.1:{port}", provider, admin


async def test_people_get_the_rights_of_their_group_and_the_audit_log_names_them(site):
    url, provider, admin = site
    await admin.request("POST", "/v1/jobs", {"queue": "mail"}, headers={"Wheelsched-Tenant": "acme"})
    async with open_browser() as browser, open_page(browser, ignore_https_errors=True) as page:
        user = User(page)

        async def sign_on(email, *groups):
            provider.person = {"email": email, "groups": groups}
            await page.goto("about:blank")
            await page.context.clear_cookies()
            return await page.goto(f"{url}/ui/")

        assert (await page.request.get(f"{url}/v1/jobs", headers={"Wheelsched-User": "ada@example.org"})).status == 401
        assert (await sign_on("eve@elsewhere.example", "acme-operators")).status == 403

        await sign_on("bob@example.org", "ex-acme-operators", "acme")
        await user.sees("bob@example.org via sso-viewers")
        assert await page.evaluate(PAUSE, {"X-Auth-Request-Groups": "acme-operators"}) == 403

        await sign_on("ada@example.org", "acme", "acme-operators")
        await user.follow("Queues")
        await user.press("Pause mail")
        await user.press("Pause queue")
        await user.sees("Paused by ada@example.org via sso-operators")
        assert await page.evaluate(PAUSE, {"Wheelsched-User": "bob@example.org", "Authorization": f"Bearer {ADMIN}"}) == 200
        entries = (await admin.audit.list()).items
        assert [entry.actor.name for entry in entries if "pause" in entry.action] == ["ada@example.org via sso-operators"] * 2
        await user.press("ada@example.org via sso-operators · acme")
        await user.sees("Scopes")
        await expect(page.get_by_role("button", name="Log out")).to_have_count(0)
        await user.press("Close")

        await page.context.clear_cookies()
        await ask_now(page)
        await user.sees("Reload the page to sign on again.")
        assert "Paused by" not in await page.content()

        provider.person = {"email": "bob@example.org", "groups": ["acme"]}
        await (await page.context.new_page()).goto(f"{url}/ui/")
        await page.evaluate("dispatchEvent(new Event('focus'))")
        await user.press("Continue as bob@example.org via sso-viewers · acme")
        await user.sees("Paused by ada@example.org")


async def test_each_team_sees_only_its_tenant_and_others_see_nothing(site):
    url, provider, admin = site
    for tenant in ("acme", "bolt", "default"):
        await admin.request("POST", "/v1/jobs", {"queue": f"of-{tenant}"}, headers={"Wheelsched-Tenant": tenant})
    many = [str(uuid.uuid4()) for _ in range(199)]
    async with open_browser() as browser, open_page(browser, ignore_https_errors=True) as page:

        async def sign_on(*groups):
            provider.person = {"email": "ada@example.org", "groups": groups}
            await page.goto("about:blank")
            await page.context.clear_cookies()
            return (await page.goto(f"{url}/ui/")).status

        for own, other, groups in (("acme", "bolt", []), ("bolt", "acme", []), ("acme", "bolt", many), ("bolt", "acme", many)):
            assert await sign_on(*groups, own) == 200
            await User(page).sees(f"ada@example.org via sso-viewers · {own}")
            jobs = (await (await page.request.get(f"{url}/v1/jobs")).json())["jobs"]
            assert [job["queue"] for job in jobs] == [f"of-{own}"]
            assert (await page.request.get(f"{url}/v1/jobs", headers={"Wheelsched-Tenant": other})).status == 403

        for groups in ([], ["staff", "acme-alumni"], [*many, "staff"]):
            assert await sign_on(*groups) == 403
            for headers in ({}, {"X-Auth-Request-Groups": "acme"}, {"Authorization": f"Bearer {ADMIN}"}):
                assert (await page.request.get(f"{url}/v1/jobs", headers=headers)).status == 403
