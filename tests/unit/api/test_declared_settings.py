"""Queue and tenant settings are stored and rendered as their declarations say."""

import msgspec
import pytest

from wheelsched.api.codec.settings import QUEUE_SETTINGS, TENANT_SETTINGS, SettingsCodec
from wheelsched.core.schemas.queues import QueuePut, QueueSettingsInfo
from wheelsched.core.schemas.tenants import TenantPut
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.model.rows import QueueSettings
from wheelsched.model.tenants import TenantRow

SETTINGS = [
    pytest.param(codec, setting, id=f"{codec.request.__name__}.{setting.name}")
    for codec in (QUEUE_SETTINGS, TENANT_SETTINGS)
    for setting in codec.settings
]
MODELS = {
    "weights": {"critical": 3, "default": 2, "bulk": 1},
    "retry": {"max_attempts": 2, "initial_backoff_s": 0},
    "retry_on": [404, 409],
    "callback_rewrites": [{"from": "http://a.example", "to": "https://b.example", "secret_headers": {"X-Key": "key"}}],
}
OMITTED_IF_UNSET = {"retry", "retry_on", "callback_rewrites"}


def shown(codec, body, format_version=NEWEST_FORMAT):
    return msgspec.to_builtins(codec.to_info(codec.to_row(msgspec.convert(body, codec.request)), format_version))


def used_values(setting):
    if setting.is_struct:
        return [MODELS[setting.name]]
    return [True] if setting.kind is bool else [value for value in (setting.ge, setting.le) if value not in (None, setting.default)]


@pytest.mark.parametrize(("codec", "setting"), SETTINGS)
def test_a_value_comes_back_unchanged_and_changes_no_other_setting(codec, setting):
    for value in used_values(setting):
        assert shown(codec, {setting.name: value}) == shown(codec, {}) | {setting.name: value}
        assert setting.is_used(msgspec.convert({setting.name: value}, codec.request))


@pytest.mark.parametrize(("codec", "setting"), [each for each in SETTINGS if not each.values[1].is_struct])
def test_the_declared_default_is_the_rows_default_and_counts_as_unused(codec, setting):
    default = False if setting.kind is bool else setting.default
    assert (dict.fromkeys(OMITTED_IF_UNSET, False) | shown(codec, {}))[setting.name] == default
    assert not setting.is_used(msgspec.convert({setting.name: default}, codec.request))


@pytest.mark.parametrize("format_version", range(1, NEWEST_FORMAT + 1))
def test_a_queues_settings_omit_what_its_format_cannot_store(format_version):
    known = {setting.name for setting in QUEUE_SETTINGS.settings if setting.since <= format_version}
    assert set(shown(QUEUE_SETTINGS, {}, format_version)) == known - OMITTED_IF_UNSET


def test_durations_are_stored_in_milliseconds_and_null_as_minus_one():
    row = QUEUE_SETTINGS.to_row(QueuePut(lease_s=1.5, rate_per_s=2.5, max_concurrency=None))
    assert row == QueueSettings(lease_ms=1_500, rate_per_s=2.5, max_concurrency=-1)
    assert TENANT_SETTINGS.to_row(TenantPut(creates_per_s=0)) == TenantRow(creates_per_s=0)


def test_a_strict_rate_with_the_default_burst_shows_no_burst():
    assert QUEUE_SETTINGS.to_info(QueueSettings(rate_per_s=0.5, rate_burst=0), NEWEST_FORMAT).rate_burst is None


def test_a_setting_without_a_field_in_the_row_is_reported():
    with pytest.raises(TypeError, match=r"TenantRow lacks .*lease_ms"):
        SettingsCodec(QueuePut, TenantRow, QueueSettingsInfo)
