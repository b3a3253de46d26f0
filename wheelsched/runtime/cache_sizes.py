"""Fits a node's four caches to the memory that it may use. `docs/operate/sizing.md` has the result for some limits."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

from wheelsched.core.ids import GROUP_COUNT_DEFAULT
from wheelsched.core.settings import Settings, StoreSettings
from wheelsched.runtime.config import Value, load_settings
from wheelsched.runtime.memory_limit import MIB, MemoryLimit


class CacheSizes(NamedTuple):
    """The sizes for a whole machine, whose processes divide them. `log_cache_kib` is for each group."""

    block_cache_mib: int
    write_buffer_mib: int
    job_cache_mib: int
    log_cache_kib: int


FULL_SIZES: Final = CacheSizes(StoreSettings().block_cache_mib, StoreSettings().write_buffer_mib, 128, 4_096)
# Small write buffers cost the most CPU time, in compactions, so they shrink the least.
SMALLEST_SIZES: Final = CacheSizes(8, 24, 8, 512)
# Between these limits for one process, the sizes grow evenly, so that a node with full caches uses a little over half of its memory.
_SMALLEST_UP_TO_MIB: Final = 320
_FULL_FROM_MIB: Final = 1_024
# With less, ordinary traffic can bring a process and its executor close to the limit, however small the caches are.
PROCESS_MIB_MIN: Final = 384


def fit_caches(settings: Settings, limit_bytes: int) -> CacheSizes:
    """Return the default sizes for a machine whose node processes may use `limit_bytes` together. A limit of 0 is unknown."""
    processes = settings.cluster.processes
    process_mib = limit_bytes / processes / MIB
    if not limit_bytes or process_mib >= _FULL_FROM_MIB:
        return FULL_SIZES
    growth = max(process_mib - _SMALLEST_UP_TO_MIB, 0) / (_FULL_FROM_MIB - _SMALLEST_UP_TO_MIB)
    pairs = zip(SMALLEST_SIZES, FULL_SIZES, strict=True)
    sizes = CacheSizes(*(min(round(processes * (smallest + growth * (full - smallest))), full) for smallest, full in pairs))
    if sizes == FULL_SIZES:
        return sizes
    # More groups than usual share the same total.
    group_count = max(settings.cluster.group_count, GROUP_COUNT_DEFAULT)
    return sizes._replace(log_cache_kib=sizes.log_cache_kib * GROUP_COUNT_DEFAULT // group_count)


def load_fitted_settings(path: Path | None, limit_bytes: int, *, overrides: Mapping[str, Value]) -> Settings:
    """Load the settings as `load_settings` does, but fit the store's caches to `limit_bytes` unless their sizes are given."""

    def store_defaults(settings: Settings) -> dict[str, Value]:
        if settings.store.kind != "rocksdb":
            return {}
        sizes = fit_caches(settings, limit_bytes)
        return {"store.block_cache_mib": sizes.block_cache_mib, "store.write_buffer_mib": sizes.write_buffer_mib}

    return load_settings(path, overrides=overrides, defaults=store_defaults)


def sizes_in_effect(settings: Settings, limit_bytes: int) -> CacheSizes:
    """Return the sizes that a machine uses with the result of `load_fitted_settings`."""
    store = settings.store
    return fit_caches(settings, limit_bytes)._replace(block_cache_mib=store.block_cache_mib, write_buffer_mib=store.write_buffer_mib)


def find_shortage(settings: Settings, limit_bytes: int) -> str:
    """Return a remedy if ordinary traffic could take a machine with these fitted settings to its limit, and otherwise an empty string."""
    sizes, fitted, limit_mib = sizes_in_effect(settings, limit_bytes), fit_caches(settings, limit_bytes), limit_bytes // MIB
    if 0 < limit_mib < PROCESS_MIB_MIN * settings.cluster.processes:
        return f"allow at least {PROCESS_MIB_MIN} MiB for each node process"
    # Caches that are larger than the fitted ones leave too little for everything else once they take 40% of the limit.
    store_mib = sizes.block_cache_mib + sizes.write_buffer_mib
    if limit_mib and store_mib > max(fitted.block_cache_mib + fitted.write_buffer_mib, 0.4 * limit_mib):
        return "allow more memory, or lower or remove store.block_cache_mib and store.write_buffer_mib"
    return ""


def describe_caches(settings: Settings, limit: MemoryLimit) -> dict[str, int | str]:
    """Return the limit and the sizes in effect, for the log and for `wheelsched doctor`."""
    sizes = sizes_in_effect(settings, limit.size_bytes)._asdict()
    return {"limit_mib": limit.size_bytes // MIB, "limit_source": limit.source, "processes": settings.cluster.processes, **sizes}
