"""What callbacks are signed with: one key a tenant from its first use on, two during a rotation, and a secret for each host."""

from __future__ import annotations

import pytest

from tests.support.builders import EngineGroup
from wheelsched.model import keys
from wheelsched.model.commands import DropTenant, PutSigningKey, PutTenant, WipeTenant
from wheelsched.model.signing import KEY_BYTES, decode_signing, host_secret, live_keys, signing_row_key
from wheelsched.webhooks import signed, verify

ONE, TWO, THREE = (bytes((number,)) * KEY_BYTES for number in (1, 2, 3))


@pytest.fixture
def group() -> EngineGroup:
    group = EngineGroup(group=keys.META_GROUP)
    group.do(PutTenant("acme"))
    return group


def signing(group: EngineGroup, tenant: str = "acme") -> list[bytes]:
    """The keys that sign now."""
    row = group.reader.families[keys.META].get(signing_row_key(tenant))
    return [] if row is None else [key.key for key in live_keys(decode_signing(row), group.now_ms)]


def test_a_late_call_leaves_no_key_of_a_deleted_tenant(group: EngineGroup) -> None:
    for command in (DropTenant("acme"), WipeTenant("acme")):
        group.do(command)
        assert group.do(PutSigningKey("acme", ONE)).refusal == "not-found"
    assert signing(group) == []


def test_a_tenant_s_first_key_stays(group: EngineGroup) -> None:
    assert not group.do(PutSigningKey("acme", ONE)).replayed
    began_ms = group.now_ms
    group.advance(5_000)
    again = group.do(PutSigningKey("acme", TWO))
    assert (again.replayed, again.counts) == (True, (began_ms,))
    assert (signing(group), signing(group, "other")) == ([ONE], [])


def test_both_sign_until_the_overlap_is_over(group: EngineGroup) -> None:
    group.do(PutSigningKey("acme", ONE))
    assert group.do(PutSigningKey("acme", TWO, 60_000)).counts == (group.now_ms,)
    group.advance(59_999)
    assert signing(group) == [TWO, ONE]
    assert group.do(PutSigningKey("acme", TWO, 60_000)).replayed, "its answer was lost"
    group.advance(1)
    assert signing(group) == [TWO]


def test_another_rotation_ends_the_oldest_and_one_without_overlap_all(group: EngineGroup) -> None:
    for key in (ONE, TWO, THREE):
        group.do(PutSigningKey("acme", key, 60_000))
    assert signing(group) == [THREE, TWO]
    group.do(PutSigningKey("acme", ONE, 0))
    assert signing(group) == [ONE]


def test_a_host_cannot_sign_for_another() -> None:
    secrets = {host_secret(key, host) for key in (ONE, TWO) for host in ("a.example", "b.example")}
    assert len(secrets) == 4
    secret = host_secret(ONE, "a.example")
    headers = signed(b"{}", idempotency_key="job_1@2026-01-01T00:00:00Z", at_s=1_000, secrets=[secret])
    assert verify(b"{}", headers, secret, now=lambda: 1_000).payload == {}
