"""The restore of a continuous backup keeps the revocations and rotations that came after its time."""

from unittest.mock import AsyncMock, patch

import pytest

from tests.harness.backups import rebuild_all
from tests.harness.callers import open_callers
from tests.harness.format_7 import serving_format_7
from tests.harness.node import DirectNode, make_settings, open_test_node
from tests.support.backups import back_up, restored_node, upload_without_threads, wait_current, wait_for
from wheelsched.model import keys, tenants
from wheelsched.model.backups import DATA_ID_KEY
from wheelsched.model.signing import signing_row_key
from wheelsched.services.backup.continuous import service
from wheelsched.services.backup.continuous.rebuild import TimelineReader
from wheelsched.services.backup.continuous.timelines import read_timelines
from wheelsched.services.blobs.storage_owner import LocationOwnership
from wheelsched.store.object_store import ObjectStore

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]


@pytest.fixture
def settings(tmp_path, monkeypatch):
    monkeypatch.setattr(service, "_INTERVAL_SHARE", 0.0005)
    upload_without_threads(monkeypatch)
    return {"backups": {"url": (tmp_path / "backup").as_uri()}, "cluster": {"group_count": 1}}


async def wait_restorable(node):
    await wait_for(node, lambda reports: all(report.base_ms for report in reports))
    await wait_current(node)


async def rebuild_first_timeline(tmp_path, at_ms):
    """Return the restored cluster's id, its tokens by id, and its meta group's rows."""
    first, *later = await read_timelines(objects := ObjectStore((tmp_path / "backup").as_uri(), ""))
    rebuilt = await rebuild_all(TimelineReader(objects, first, successors=later), tmp_path, at_ms)
    rows = dict(rebuilt.rows[keys.META_GROUP])
    found = {key: row for key, row in rows.items() if key.startswith(tenants.TOKENS_PREFIX)}
    tokens = {tenants.format_token_id(tenants.parse_token_key(key)[1]): tenants.decode_token(row) for key, row in found.items()}
    return rebuilt.manifest.id, tokens, rows


async def test_later_revocations_and_rotations_are_applied_and_later_tokens_are_not(tmp_path, settings):
    async with open_callers(tmp_path, **settings) as callers:

        async def create(name, tenant="acme"):
            return await callers.ok("POST", "/v1/tokens", {"name": name, "scopes": ["read"], "tenant": tenant})

        async def rotate(token, overlap_s):
            return await callers.ok("POST", f"/v1/tokens/{token['token_id']}:rotate", {"overlap_s": overlap_s})

        node = callers.node
        await wait_restorable(node)
        kept, revoked, rotated, overlapping = [await create(name) for name in ("kept", "revoked", "rotated", "overlapping")]
        await create("offboarded", "bolt")
        await callers.ok("POST", "/v1/signing-secrets:rotate", {"overlap_s": 0}, tenant="acme")
        await wait_current(node)
        at_ms = node.now_ms
        await node.advance(s=1)
        first_id, tokens, _ = await rebuild_first_timeline(tmp_path, at_ms)
        assert len(tokens) == 5
        await create("later")
        await callers.ok("DELETE", f"/v1/tokens/{revoked['token_id']}")
        successors = [await rotate(await rotate(rotated, 0), 0), await rotate(overlapping, 60)]
        ends_at_ms = node.now_ms + 60_000
        await callers.ok("POST", "/v1/signing-secrets:rotate", {"overlap_s": 0}, tenant="acme")
        await callers.ok("DELETE", "/v1/tenants/bolt")
        await wait_current(node)
        second_id, tokens, rows = await rebuild_first_timeline(tmp_path, at_ms)
        assert tokens.keys() == {token["token_id"] for token in (kept, overlapping, *successors)}
        assert tokens[overlapping["token_id"]].expires_at_ms == ends_at_ms
        assert rows[signing_row_key("acme")] == node.store.get(keys.META, signing_row_key("acme"))

        # Nodes that are restored one by one form a cluster only if they have the same id, so using a token must not change it.
        await callers.ok("GET", "/v1/queues", token=successors[0]["token"])
        node.node.access.report_uses()
        await wait_current(node)
        assert first_id != second_id == (await rebuild_first_timeline(tmp_path, at_ms))[0]


@pytest.mark.parametrize("is_restored", [True, False], ids=["successor", "unrelated"])
async def test_a_revocation_on_a_later_timeline_counts_if_that_continues_the_cluster(tmp_path, settings, is_restored):
    async with open_test_node(settings=settings) as node:
        _, (_, digest, _) = await node.while_running(node.node.tenants.create_token("", "ops", 4, None, 0))
        await wait_restorable(node)
        await back_up(node, tmp_path / "one-off")
        at_ms, later_ms = node.now_ms, node.now_ms + 60_000
    async with (
        restored_node(tmp_path / "one-off", now_ms=later_ms, settings=settings)
        if is_restored
        else open_test_node(settings=settings, start_ms=later_ms)
    ) as node:
        if is_restored:
            await node.while_running(node.node.tenants.revoke_token("", tenants.format_token_id(digest)))
        await wait_restorable(node)
    assert len((await rebuild_first_timeline(tmp_path, at_ms))[1]) == (not is_restored)


async def test_a_restore_to_before_the_cluster_had_a_data_id_gets_it_too(tmp_path, settings):
    node = DirectNode(settings=settings | {"cluster": {"group_count": 1, "format_max": 7}})
    try:
        with serving_format_7(), patch.object(LocationOwnership, "may_delete", AsyncMock(return_value=True)):
            await node.open()
            await wait_restorable(node)
            at_ms = node.now_ms
            await node.advance(s=1)
            assert node.store.get(keys.META, DATA_ID_KEY) is None
            await node.close()
        node.settings = make_settings(settings)
        await node.open()
        await wait_for(node, lambda _: node.store.get(keys.META, DATA_ID_KEY))
        await wait_current(node)
        assert (await rebuild_first_timeline(tmp_path, at_ms))[2][DATA_ID_KEY] == node.store.get(keys.META, DATA_ID_KEY)
    finally:
        await node.close()
