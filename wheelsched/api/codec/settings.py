"""Converts queue and tenant settings between requests, stored rows and responses, following their declarations.

A row's field has the setting's name, except that a duration `x_s` is stored in milliseconds as `x_ms`. An omitted or null setting is stored
as the row's default, which is -1 for a limit. A setting that is stored differently has its own converters.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Generic, TypeVar

import msgspec
from msgspec import UNSET, Struct

from wheelsched.core.instants import to_ms, to_seconds
from wheelsched.core.retry_policies import merge_retry
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.base import given
from wheelsched.core.schemas.callback_rewrites import show_rewrites, store_rewrites
from wheelsched.core.schemas.declarations import DeclaredField, declared_fields
from wheelsched.core.schemas.queues import QueuePut, QueueSettingsInfo, Weights, WeightsInfo
from wheelsched.core.schemas.tenants import TenantPut, TenantSettings
from wheelsched.model.retry_conversions import queue_retry, store_retry
from wheelsched.model.rows import QueueSettings
from wheelsched.model.tenants import TenantRow

Row = TypeVar("Row", bound=Struct)
Info = TypeVar("Info", bound=Struct)
Model = TypeVar("Model", bound=Struct)
Converters = Mapping[str, Callable[[Any], Any]]


@dataclass(frozen=True, slots=True)
class SettingsCodec(Generic[Row, Info]):
    """Converts the settings that the model `request` declares. `store` and `show` have the converters of the exceptions, by name."""

    request: type[Struct]
    row: type[Row]
    info: type[Info]
    store: Converters = field(default_factory=dict)
    show: Converters = field(default_factory=dict)

    def __post_init__(self) -> None:
        if missing := [name for name in map(_stored_name, self.settings) if name not in self.row.__struct_fields__]:
            raise TypeError(f"{self.row.__name__} lacks {', '.join(missing)}; append a field for each setting of {self.request.__name__}")

    @property
    def settings(self) -> tuple[DeclaredField, ...]:
        return declared_fields(self.request)

    def to_row(self, model: Struct) -> Row:
        """Return the row that stores a request's settings."""
        values = {}
        for setting in self.settings:
            if (value := given(getattr(model, setting.name), None)) is not None:
                convert = self.store.get(setting.name, to_ms if setting.is_duration else None)
                values[_stored_name(setting)] = value if convert is None else convert(value)
        return self.row(**values)

    def to_info(self, row: Row, format_version: int) -> Info:
        """Render a row's settings. Omit the unused ones that need a later format than `format_version`, as older nodes reject them."""
        usual, values = self.row(), {}
        for setting in self.settings:
            name = _stored_name(setting)
            value = getattr(row, name)
            is_default = value == getattr(usual, name)
            if is_default and setting.since > format_version:
                continue
            if (convert := self.show.get(setting.name)) is not None:
                value = convert(value)
            elif is_default and setting.is_nullable:
                value = None
            elif setting.is_duration:
                value = to_seconds(value)
            values[setting.name] = value
        return self.info(**values)


def merge_settings(model: type[Model], current: Struct, patch: bytes) -> Model:
    """Return the request that replaces all settings: the `current` ones as a response shows them, with a JSON merge patch (RFC 7396).

    `patch` must already have been validated as such a request.
    """
    settings, changes = msgspec.to_builtins(current), msgspec.json.decode(patch or b"{}") or {}
    if changes.get("retry"):
        changes["retry"] = merge_retry(settings.pop("retry", {}), changes["retry"])
    return strict_json.decode(model, msgspec.json.encode(_merge(settings, changes)))


def _merge(current: Any, changes: Any) -> Any:
    if not isinstance(changes, dict):
        return changes
    current = current or {}
    merged = current | {name: _merge(current.get(name), value) for name, value in changes.items()}
    return {name: value for name, value in merged.items() if value is not None}


def _stored_name(setting: DeclaredField) -> str:
    return f"{setting.name.removesuffix('_s')}_ms" if setting.is_duration else setting.name


def _store_weights(model: Weights) -> tuple[int, int, int]:
    critical, default, bulk = QueueSettings().weights
    return given(model.critical, critical), given(model.default, default), given(model.bulk, bulk)


def _show_weights(weights: tuple[int, int, int]) -> WeightsInfo:
    critical, default, bulk = weights
    return WeightsInfo(critical=critical, default=default, bulk=bulk)


def _show_burst(burst: int) -> int | None:
    """Render both markers as null: -1, and 0, which stands for a strict rate with the default burst."""
    return burst if burst > 0 else None


QUEUE_SETTINGS: Final = SettingsCodec(
    QueuePut,
    QueueSettings,
    QueueSettingsInfo,
    store={
        "weights": _store_weights,
        "retry": store_retry,
        "retry_on": lambda statuses: tuple(sorted(set(statuses))),
        "callback_rewrites": store_rewrites,
    },
    show={
        "weights": _show_weights,
        "retry": queue_retry,
        "rate_burst": _show_burst,
        "retry_on": lambda statuses: list(statuses) or UNSET,
        "callback_rewrites": show_rewrites,
    },
)
TENANT_SETTINGS: Final = SettingsCodec(TenantPut, TenantRow, TenantSettings)


def ineffective_queue_settings(settings: QueueSettings, *, has_auth: bool) -> Iterator[str]:
    """Yield a warning for each of a queue's settings that has no effect. Earlier releases accepted them all."""
    if settings.rate_burst > 0 and settings.rate_per_s < 0:
        yield "rate_burst has no effect without rate_per_s; set a rate, or remove the burst"
    if settings.private and not has_auth:
        yield "private has no effect while auth.mode is none, because every request has full access"
    max_attempts, initial_backoff_ms, max_backoff_ms, *others = settings.retry or (-1, -1, -1)
    if max_attempts == 1 and max(initial_backoff_ms, max_backoff_ms, *others) >= 0:
        yield "the backoffs of retry have no effect with max_attempts 1, because a job is never retried"
