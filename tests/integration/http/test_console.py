"""What a node does for the web console: its files and the login. What the pages do is in tests/e2e/test_browser.py."""

from __future__ import annotations

import json
import re
from hashlib import sha256
from pathlib import Path

import pytest

from tests.harness.callers import ADMIN, open_callers
from tests.harness.serving import serving
from wheelsched.api import console


async def test_files_come_with_their_policy_and_are_not_sent_twice() -> None:
    async with serving() as served:
        page = await served.call("GET", "/ui/", Accept="text/html")
        assert (page.status, page.headers["content-type"], page.headers["cache-control"]) == (200, "text/html; charset=utf-8", "no-cache")
        assert page.headers["content-security-policy"].startswith("default-src 'none'; script-src 'self';")
        again = await served.call("GET", "/ui/", If_None_Match=f"W/{page.headers['etag']}")
        assert (again.status, again.body, again.headers["cache-control"]) == (304, b"", "no-cache")
        assert (await served.call("GET", "/ui")).headers["location"] == "ui/"


async def test_an_unknown_name_is_not_looked_for_and_not_repeated(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        for name in ("../__init__.py", "%2e%2e/__init__.py", "pages/../app.js", "/etc/passwd", "<script>", "%ff", "a/b/c/d:e"):
            called = await callers.call("GET", f"/ui/{name}", token=None)
            assert (called.status, called.json["detail"]) == (404, "the console has no such file")


async def test_switched_off_there_are_neither_files_nor_cookies(tmp_path: Path) -> None:
    async with open_callers(tmp_path, http={"console": False}) as callers:
        assert (await callers.call("GET", "/ui/")).status == 404
        assert (await callers.call("POST", "/v1/session", {"token": ADMIN})).status == 404
        assert (await callers.call("GET", "/v1/queues", token=None, Cookie=f"wheelsched={ADMIN}")).status == 401


@pytest.mark.parametrize(("behind_proxy", "name", "secure"), [(False, "wheelsched", ""), (True, "__Host-wheelsched", "Secure; ")])
async def test_the_cookie_stands_for_its_token_until_that_is_revoked(tmp_path: Path, behind_proxy: bool, name: str, secure: str) -> None:
    async with open_callers(tmp_path, http={"behind_proxy": behind_proxy}) as callers:
        made = await callers.ok("POST", "/v1/tokens", {"name": "ada", "tenant": "acme", "scopes": ["read"], "queues": ["mail"]})
        refused = await callers.call("POST", "/v1/session", {"token": "wrong"}, token=None)
        assert refused.status == 401 and "Set-Cookie" not in refused.headers
        login = await callers.call("POST", "/v1/session", {"token": made["token"]}, token=None)
        assert login.headers == f"Set-Cookie: {name}={made['token']}; HttpOnly; {secure}SameSite=Strict; Path=/; Max-Age=43200\r\n"
        assert login.json == {"auth": "token", "tenant": "acme", "name": "ada", "scopes": ["read"], "queues": ["mail"], "expires_at": None}
        cookie = f"other=1; x{name}=2; {name}={made['token']}"
        assert await callers.ok("GET", "/v1/session", token=None, Cookie=cookie) == login.json
        assert (await callers.call("POST", "/v1/queues/mail:pause", token=None, Cookie=cookie)).status == 403
        assert (await callers.ok("GET", "/v1/session", token=ADMIN, Cookie=cookie))["name"] == "admin-file"
        assert (await callers.call("GET", "/v1/session", token="wrong", Cookie=cookie)).status == 401
        assert "Max-Age=0" in (await callers.call("DELETE", "/v1/session", token=None, Cookie=cookie)).headers
        await callers.ok("DELETE", f"/v1/tokens/{made['token_id']}")
        assert (await callers.call("GET", "/v1/session", token=None, Cookie=cookie)).status == 401


def test_vendored_files_are_as_they_were_copied() -> None:
    listing = console.ASSETS / "vendor/vendored.json"
    found = {path.name: sha256(path.read_bytes()).hexdigest() for path in listing.parent.iterdir() if path != listing}
    assert found == {row["file"]: row["sha256"] for row in json.loads(listing.read_text())}


def test_the_console_is_small_and_never_makes_markup_of_text() -> None:
    assert sum(len(asset.body) for asset in console.files().values()) < 340_000
    for name, asset in console.files().items():
        assert name.startswith("/vendor/") or not re.search(rb"(?i)(inner|outer|adjacent)html", asset.body), name


def test_only_an_action_can_send_a_change() -> None:
    """The browser tests cover every action, so no script may send a change in another way."""

    def scripts_with(pattern: bytes) -> set[str]:
        return {name for name, asset in console.files().items() if not name.startswith("/vendor/") and re.search(pattern, asset.body)}

    assert scripts_with(rb'\bfetch\((?!"\."\))|XMLHttpRequest|sendBeacon') == {"/api.js"}
    assert scripts_with(rb"\btransmit\b") == {"/api.js", "/changes.js"}
    assert scripts_with(rb"\bnew Change\b") == {"/draft.js"}
    assert scripts_with(rb"\bnew Draft\b") == {"/dialogs.js"}


async def test_a_request_that_expects_another_caller_is_rejected(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        made = await callers.ok("POST", "/v1/tokens", {"name": "ada", "tenant": "acme", "scopes": ["read"]})
        for token, expected, user, status in (
            (made["token"], "acme%2Fada", {}, 200),
            (made["token"], "beta/ada", {}, 401),
            (made["token"], "acme/bob", {}, 401),
            (made["token"], "/ada", {}, 401),
            (made["token"], "acme/eve%20via%20ada", {"Wheelsched_User": "eve"}, 200),
            (made["token"], "acme/eve%20via%20ada", {"Wheelsched_User": "joe"}, 401),
            (ADMIN, "/admin-file", {}, 200),
            (ADMIN, "acme/ada", {}, 401),
        ):
            assert (await callers.call("GET", "/v1/queues", token=token, Wheelsched_Caller=expected, **user)).status == status, expected
