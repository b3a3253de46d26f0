"""Tenants and tokens in the meta group: made, rotated, revoked, forgotten."""

from __future__ import annotations

from hashlib import sha256

import pytest

from tests.support.builders import NOW_MS, EngineGroup
from wheelsched.core.limits import TOKENS_MAX
from wheelsched.model import keys, tenants
from wheelsched.model.commands import CreateToken, NoteTokensUsed, PutTenant, RevokeToken, RotateToken
from wheelsched.model.effects import TenantChanged, TokenChanged
from wheelsched.model.tenants import Scope, TokenRow

DAY_MS = 86_400_000
READ = int(Scope.READ)


def digest(name: str) -> bytes:
    return sha256(name.encode()).digest()


@pytest.fixture
def group() -> EngineGroup:
    group = EngineGroup(group=keys.META_GROUP)
    group.do(PutTenant("acme"))
    return group


def token(group: EngineGroup, name: str, tenant: str = "acme") -> TokenRow | None:
    row = group.reader.families[keys.META].get(tenants.token_key(tenant, digest(name)))
    return None if row is None else tenants.decode_token(row)


def create(group: EngineGroup, name: str, tenant: str = "acme", *, expires_at_ms: int = 0) -> str:
    """What refused it."""
    return group.do(CreateToken(tenant, digest(name), name, READ, ("mail",), expires_at_ms)).refusal


def test_a_tenant_is_made_once(group: EngineGroup) -> None:
    assert group.do(PutTenant("acme")).replayed and group.effects == []
    assert not group.do(PutTenant("b")).replayed and group.effects == [TenantChanged("b")]
    assert group.do(PutTenant("default")).replayed, "it exists always"


def test_a_token_needs_its_tenant(group: EngineGroup) -> None:
    assert [create(group, "t", tenant) for tenant in ("acme", "default", "", "nobody")] == ["", "", "", "not-found"]


def test_a_token_sent_again_is_made_once(group: EngineGroup) -> None:
    assert create(group, "t") == "" and group.effects == [TokenChanged("acme", digest("t"))]
    group.advance(5)
    assert create(group, "t") == "" and group.effects == []
    assert token(group, "t") == TokenRow("t", READ, ("mail",), NOW_MS)


def test_a_revoked_token_is_gone(group: EngineGroup) -> None:
    create(group, "t")
    assert group.do(RevokeToken("acme", digest("t"))).refusal == ""
    assert token(group, "t") is None and group.effects == [TokenChanged("acme", digest("t"))]
    again = group.do(RevokeToken("acme", digest("t")))
    assert again.refusal == "not-found" and digest("t").hex() not in again.detail


def test_a_rotated_token_goes_on_for_the_overlap_and_its_successor_lives_as_long_as_it_was_meant_to(group: EngineGroup) -> None:
    create(group, "old", expires_at_ms=NOW_MS + 10 * DAY_MS)
    group.advance(DAY_MS)
    now_ms = group.now_ms
    assert group.do(RotateToken("acme", digest("old"), digest("new"), 5_000)).refusal == ""
    assert token(group, "new") == TokenRow("old", READ, ("mail",), now_ms, now_ms + 10 * DAY_MS, 10 * DAY_MS)
    old = token(group, "old")
    assert old is not None and old.expires_at_ms == now_ms + 5_000
    assert group.do(RotateToken("acme", digest("old"), digest("new"), 5_000)).replayed, "its answer was lost"
    group.do(RotateToken("acme", digest("old"), digest("third"), DAY_MS))
    old, third = token(group, "old"), token(group, "third")
    assert old is not None and old.expires_at_ms == now_ms + 5_000, "a rotation prolongs nothing"
    assert third is not None and third.expires_at_ms == now_ms + 10 * DAY_MS, "nor does it shorten what follows"


def test_a_token_rotated_without_overlap_ends_at_once(group: EngineGroup) -> None:
    create(group, "old")
    group.do(RotateToken("acme", digest("old"), digest("new"), 0))
    new = token(group, "new")
    assert token(group, "old") is None and new is not None and new.expires_at_ms == 0


def test_an_expired_token_is_one_that_is_gone(group: EngineGroup) -> None:
    create(group, "t", expires_at_ms=NOW_MS + 1)
    group.advance(1)
    assert group.do(RevokeToken("acme", digest("t"))).refusal == "not-found"
    assert group.do(RotateToken("acme", digest("t"), digest("new"), 0)).refusal == "not-found"
    assert token(group, "t") is not None
    create(group, "another")
    assert token(group, "t") is None, "its row goes with the next one that is made"


@pytest.mark.slow
def test_a_tenant_has_so_many_tokens_and_expired_ones_do_not_count(group: EngineGroup) -> None:
    for number in range(TOKENS_MAX):
        assert create(group, str(number), expires_at_ms=NOW_MS + 1 if number == 7 else 0) == ""
    assert create(group, "more") == "quota-exceeded"
    assert group.do(RotateToken("acme", digest("1"), digest("more"), 0)).refusal == "quota-exceeded"
    assert create(group, "more", "default") == create(group, "more", "") == ""
    group.advance(1)
    assert create(group, "more") == "" and create(group, "yet more") == "quota-exceeded"


def test_the_last_use_only_moves_on(group: EngineGroup) -> None:
    create(group, "t")
    for hour_ms in (7_200_000, 3_600_000, 7_200_000):
        group.do(NoteTokensUsed([("acme", digest("t")), ("acme", digest("none"))], hour_ms))
        row = token(group, "t")
        assert row is not None and row.used_at_ms == 7_200_000
    assert group.effects == []
