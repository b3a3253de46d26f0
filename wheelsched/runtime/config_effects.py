"""Finds the settings that cannot take effect because of other settings.

They are errors, because whoever wrote one expects its effect. A token file without `auth.mode` would leave the node open.
"""

from __future__ import annotations

from collections.abc import Iterator
from operator import attrgetter
from typing import Final

from wheelsched.core.settings import Settings
from wheelsched.runtime.config_keys import KEYS

_OF_A_CLUSTER: Final = (
    "cluster.secret_file",
    "cluster.extra_secret_file",
    "cluster.tls.",
    "cluster.standby_lag_max_s",
    "node.peer_listen",
    "node.zone",
    "node.machine",
)


def ineffective_settings(settings: Settings) -> Iterator[tuple[str, str]]:
    """Yield (setting name, message) for each setting that differs from its default but has no effect."""
    cluster = settings.cluster
    is_alone = not cluster.nodes and cluster.processes == 1
    # Each case is a condition, the settings or sections that have no effect under it, and the reason with its remedy.
    cases = (
        (is_alone, _OF_A_CLUSTER, "on a single node; remove it, or list the nodes in cluster.nodes"),
        (
            not cluster.nodes and cluster.replication_factor > 1,
            ("cluster.replication_factor",),
            "on a single machine, which keeps one copy; remove it, or list the nodes in cluster.nodes",
        ),
        (bool(cluster.nodes), ("clock.kind", "clock.start"), "in a cluster, which always uses the real clock; remove it"),
        (is_alone and settings.clock.kind == "virtual", ("clock.offset_file",), "on a virtual clock; remove it, or set clock.kind to real"),
        (
            settings.store.kind == "memory",
            ("store.block_cache_mib", "store.write_buffer_mib", "store.free_bytes_min", "store.free_bytes_stop", "store.check_interval_s"),
            "on a store in memory; remove it, or set store.kind to rocksdb",
        ),
        (
            settings.auth.mode == "none",
            ("auth.admin_token_file", "http.open_metrics"),
            "while auth.mode is none, because every request has full access; set auth.mode to token, or remove it",
        ),
        (settings.auth.mode == "token", ("http.host_names",), "while auth.mode is token, which accepts any host name; remove it"),
        (
            not settings.executor.proxy,
            ("executor.no_proxy", "executor.proxy_auth_file"),
            "without executor.proxy; remove it, or set a proxy",
        ),
    )
    for applies, names, reason in cases:
        for name, key in KEYS.items() if applies else ():
            if name.startswith(names) and attrgetter(name)(settings) != key.default:
                yield name, f"{name} has no effect {reason}"
