"""Turns the meta group's rows into effects, so that a start-up or a snapshot updates a node's caches exactly as log entries do.

These effects only name a row, and their handlers read it from the store. Naming a row that has not changed is therefore harmless.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from typing import Final

from wheelsched.model import events, keys, tenants
from wheelsched.model.effects import Effect, QueueChanged, RestoreHoldReleased, SinkChanged, TenantChanged, TokenChanged
from wheelsched.store import Store
from wheelsched.store.scanning import scan_rows

_QUEUES_PREFIX: Final = keys.group_prefix(keys.META_GROUP) + b"q"
# Each kind of cached row, by key prefix. Tenants come first, because forgetting a namesake must not undo the new tenant's other rows.
_EFFECT_OF_KEY: Final[dict[bytes, Callable[[bytes], Effect]]] = {
    tenants.TENANTS_PREFIX: lambda key: TenantChanged(tenants.parse_tenant_key(key)),
    tenants.TOKENS_PREFIX: lambda key: TokenChanged(*tenants.parse_token_key(key)),
    _QUEUES_PREFIX: lambda key: QueueChanged(*key.removeprefix(_QUEUES_PREFIX).decode().split("\0")),
    events.key_of(keys.META_GROUP, events.SINKS): lambda key: SinkChanged(events.name_in(key, 0), events.name_in(key, 1)),
}


def effects_of_rows(store: Store, cached: Collection[Effect]) -> Iterator[list[Effect]]:
    """Yield the batches of effects that bring the caches up to date with the store. `cached` names the rows that they hold now."""
    stored = [
        [effect_of(key) for key, _ in scan_rows(store, keys.META, prefix, size=1_000)] for prefix, effect_of in _EFFECT_OF_KEY.items()
    ]
    remaining = {effect for batch in stored for effect in batch}
    yield [effect for effect in cached if effect not in remaining]
    yield from stored
    # The handler reads whether the hold is on or off. It comes last, so that a release starts no job of a queue that was paused meanwhile.
    yield [RestoreHoldReleased()]
