"""What a team's own check reports about its quota and its token."""

import pytest

from tests.harness.callers import ADMIN
from tests.integration.diagnostics import check_site
from wheelsched.client import AsyncClient
from wheelsched.core.errors import QuotaExceeded

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed, pytest.mark.timeout(300)]

DAY_S = 86_400
site = check_site.site


@pytest.fixture(autouse=True)
def _with_tokens(tmp_path, monkeypatch):
    (tmp_path / "admin").write_text(ADMIN)
    settings = {"auth": {"mode": "token", "admin_token_file": str(tmp_path / "admin")}}
    original = check_site.open_test_node
    monkeypatch.setattr(check_site, "open_test_node", lambda **options: original(**options | {"settings": settings}))


@pytest.fixture
async def owner(site):
    async with AsyncClient(site.node.url, token=ADMIN, tenant="acme") as client:
        async with AsyncClient(site.node.url, token=ADMIN) as admin:
            await admin.tenants.put("acme")
        yield client


@pytest.mark.parametrize(("limit", "value"), [("max_pending", 3), ("max_stored_bytes", 250)])
async def test_a_full_quota_is_reported_and_then_cleared(site, owner, monkeypatch, limit, value):
    monkeypatch.setenv("WHEELSCHED_TOKEN", (await owner.tokens.create("check", scopes=["read"])).token)
    for _ in range(3):
        await owner.jobs.create("mail", "x" * 100, delay_s=DAY_S)
    await owner.tenants.put("acme", **{limit: 100 * value})
    assert (await site.news(), site.code) == ([], 0)

    await owner.tenants.put("acme", **{limit: value})
    with pytest.raises(QuotaExceeded):
        await owner.jobs.create("mail")
    assert [item.split()[0] for item in await site.news()] == ["at-quota"] and site.code == 1
    assert f"({limit}); new jobs are rejected" in site.out
    assert (await site.run("--overdue", 0))[0] == (await site.run("--ignore", "at-quota"))[0] == 0

    await owner.jobs.change_many("cancel", queue="mail")
    await owner.request("POST", "/v1/jobs:discard", {"filter": {"queue": "mail"}, "finished": True})
    assert (await site.news(), site.code) == ([], 0)
    await site.node.advance(s=300)
    assert [item.split()[:2] for item in await site.news()] == [["cleared", "at-quota"]]


async def test_a_restricted_token_is_not_asked_to_read_the_quota(site, owner, monkeypatch):
    monkeypatch.setenv("WHEELSCHED_TOKEN", (await owner.tokens.create("check", scopes=["read"], queues=["mail"])).token)
    assert (await site.news(), site.code) == ([], 0)


async def test_the_check_warns_a_week_before_its_token_expires(site, owner, monkeypatch):
    token = await owner.tokens.create("check", scopes=["read"], expires_at="2026-01-31T00:00:30Z")
    monkeypatch.setenv("WHEELSCHED_TOKEN", token.token)
    await site.node.advance(s=23 * DAY_S - 1)
    assert (await site.news(), site.code) == ([], 0)
    await site.node.advance(s=1)
    assert [item.split()[0] for item in await site.news()] == ["token-expires"] and site.code == 1
    assert "check expires at 2026-01-31T00:00:30Z" in site.out
    assert (await site.run("--overdue", 0))[0] == (await site.run("--ignore", "token-expires"))[0] == 0
    monkeypatch.setenv("WHEELSCHED_TOKEN", (await owner.tokens.rotate(token.token_id)).token)
    assert [item.split()[:2] for item in await site.news()] == [["cleared", "token-expires"]]


@pytest.mark.parametrize(("expires_at", "lifetime_s"), [("2026-01-01T01:00:30Z", 3_600), ("2026-01-28T00:00:30Z", 27 * DAY_S)])
async def test_a_short_lived_token_passes_until_it_expires(site, owner, monkeypatch, expires_at, lifetime_s):
    monkeypatch.setenv("WHEELSCHED_TOKEN", (await owner.tokens.create("check", scopes=["read"], expires_at=expires_at)).token)
    assert (await site.news(), site.code) == ([], 0)
    await site.node.advance(s=lifetime_s - 1)
    assert (await site.news(), site.code) == ([], 0)
