"""The rules that delete by age go by the leader's trusted time, which each log entry records."""

from hashlib import sha256

import pytest

from tests.support.builders import NOW_MS, EngineGroup, a_create
from wheelsched.core.limits import TOKENS_MAX
from wheelsched.model import audit, keys, tenants
from wheelsched.model.audit import AuditAuthor
from wheelsched.model.commands import CreateToken, DiscardJob, EntryPayload, PutTenant, RaiseFormat, RevokeToken, RotateToken

DAY_MS = 86_400_000
AHEAD_MS = 4_000 * DAY_MS


def do(group, command, error_ms=0):
    """Apply a command whose leader's clock is wrong by `error_ms`."""
    (reply,) = group.apply_entry(EntryPayload(8, group.now_ms + error_ms, [command], doubt_ms=error_ms))
    return reply


def open_group(number=keys.META_GROUP, format_version=8):
    group = EngineGroup(group=number)
    group.state.format = format_version
    return group


def digest(name):
    return sha256(str(name).encode()).digest()


def token(name, expires_at_ms=0):
    return CreateToken("", digest(name), "token", 1, None, expires_at_ms)


def row_count(group, prefix):
    return len(group.reader.scan(keys.META, prefix, keys.prefix_end(prefix), 10 * TOKENS_MAX))


@pytest.mark.parametrize(("format_version", "expected"), [(7, 1), (8, 2)])
def test_a_clock_that_is_ahead_deletes_no_token_or_audit_entry_from_format_8_on(format_version, expected):
    group = open_group(format_version=format_version)
    do(group, token("old", NOW_MS + DAY_MS))
    do(group, PutTenant("old", author=AuditAuthor(action="put", at_ms=NOW_MS)))
    do(group, token("new"), AHEAD_MS)
    do(group, PutTenant("new", author=AuditAuthor(action="put", at_ms=NOW_MS + AHEAD_MS)), AHEAD_MS)
    assert [row_count(group, prefix) for prefix in (tenants.TOKENS_PREFIX, audit.audit_prefix(group.group))] == [expected] * 2


def test_a_token_that_only_seems_to_have_expired_can_be_revoked():
    group = open_group()
    do(group, token("old", NOW_MS + DAY_MS))
    assert not do(group, RevokeToken("", digest("old")), AHEAD_MS).refusal
    assert row_count(group, tenants.TOKENS_PREFIX) == 0


def test_a_clock_that_is_behind_does_not_let_an_expired_token_be_rotated():
    group = open_group()
    do(group, token("old", NOW_MS + 1))
    group.advance(1)
    assert do(group, RotateToken("", digest("old"), digest("new"), 0), -DAY_MS).refusal == "not-found"


def test_tokens_that_wait_for_their_deletion_neither_count_towards_the_limit_nor_grow_without_bound(monkeypatch):
    monkeypatch.setattr("wheelsched.engine.tenants.TOKENS_MAX", 2)
    group = open_group()
    assert not any(do(group, token(number, NOW_MS + DAY_MS), AHEAD_MS).refusal for number in range(9))
    assert [do(group, token(name), AHEAD_MS).refusal for name in "abc"] == ["", "", "quota-exceeded"]
    assert row_count(group, tenants.TOKENS_PREFIX) <= 4


@pytest.mark.parametrize(("discard_error_ms", "create_error_ms"), [(0, AHEAD_MS), (-AHEAD_MS, 0)])
def test_the_key_of_a_discarded_job_outlasts_a_wrong_clock(discard_error_ms, create_error_ms):
    group = open_group(number=EngineGroup().group)
    job = group.dead(fingerprint=b"f" * 16)
    assert not do(group, DiscardJob(job.job_id, job.tenant), discard_error_ms).refusal
    do(group, a_create(fingerprint=b"f" * 16), create_error_ms)
    assert group.stored(job).serial == job.serial


def test_a_group_records_the_trusted_time_while_its_own_time_is_ahead_of_that():
    group = open_group(format_version=7)
    do(group, token(1), DAY_MS)
    assert group.state.trusted_ms == 0
    do(group, RaiseFormat(8), DAY_MS)
    assert group.state.trusted_ms == NOW_MS
    group.advance(1)
    do(group, token(2))
    assert group.state.trusted_ms == NOW_MS + 1
    group.advance(DAY_MS)
    do(group, token(3))
    assert group.state.trusted_ms == 0
