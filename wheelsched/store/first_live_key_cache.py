"""Remembers where the live rows of a queue-like key range begin, so that scans skip the rows deleted from its front.

A RocksDB seek steps over every deleted row before the first live one. That takes 2 ms after 10,000 deletions and 215 ms after a million,
compared with 3 µs from the right key. So after about 10,000 deletions under a prefix, `FirstLiveKeyCache` looks up the first live row,
starting from the previous bound, and does two things:

- It keeps that key as the new lower bound. This helps the current process, because a range deletion in a memtable does not spare a seek the
  rows that it covers (after 200,000 deletions, 20 ms from the prefix and 8 µs from the bound).
- It deletes everything before that key as one range. This helps the next process, which knows no bounds. A restart flushes the memtables,
  and in table files a deleted range is skipped in one step (12 µs instead of 18 ms).
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass

from wheelsched.model.keys import prefix_end
from wheelsched.store import Store

TRIM_DELETIONS = 10_000
PREFIXES_MAX = 65_536
# How many busy prefixes one eviction may skip before it evicts a prefix regardless.
_SECOND_CHANCES = 16


@dataclass(slots=True)
class _ScanLowerBound:
    lower: bytes  # the prefix has no live row below this key
    deleted: int = 0  # deletions since the last trim


class FirstLiveKeyCache:
    """Remembers the first live key under each key prefix, so that scans can start there instead of stepping over deleted rows.

    That key is the prefix's *bound*. The `jobs` column family has a bound per group and lane (precise or flexible timing), and `index` has
    one per group, tenant and queue. After many deletions, `trim` moves a bound forward and returns the skipped key range for deletion.

    Callers must follow three rules:

    1. Report each put under a prefix with `note_put` before the next `trim`.
    2. Call `trim` only while no batch is waiting to be written.
    3. Write the range deletions that `trim` returns before any other batch.

    If a put is not reported, its row may lie below the bound, where scans miss it until a restart. The row is not deleted, though, because
    `trim` returns only ranges that it has just found empty.
    """

    def __init__(self, store: Store, *, trim_deletions: int = TRIM_DELETIONS, prefixes_max: int = PREFIXES_MAX) -> None:
        self._store = store
        self._trim_deletions, self._prefixes_max = trim_deletions, prefixes_max
        # A plain dict gets slow if its first entry is removed repeatedly, because iteration steps over the removed slots.
        self._bounds: OrderedDict[tuple[str, bytes], _ScanLowerBound] = OrderedDict()
        self._due: dict[tuple[str, bytes], None] = {}  # prefixes that need a trim, oldest first

    def lower_bound(self, family: str, prefix: bytes) -> bytes:
        """Return the key at which a scan of `prefix` should start. It is the end of the prefix if no live row is left. O(1)."""
        bound = self._bounds.get((family, prefix))
        return bound.lower if bound else prefix

    def note_put(self, family: str, prefix: bytes, key: bytes) -> None:
        """Record that `key` is about to be written, so that scans of `prefix` do not start after it. O(1)."""
        bound = self._bounds.get((family, prefix))
        if bound and key < bound.lower:
            bound.lower = key

    def note_deleted(self, family: str, prefix: bytes, count: int = 1) -> None:
        """Record that `count` rows under `prefix` were deleted. After enough deletions, `trim` looks up its first live key again. O(1)."""
        bound_key = (family, prefix)
        bound = self._bounds.get(bound_key)
        if bound is None:
            self._evict_if_full()
            bound = self._bounds[bound_key] = _ScanLowerBound(prefix)
        bound.deleted += count
        if bound.deleted >= self._trim_deletions:
            self._due[bound_key] = None

    def trim(self, prefixes_max: int = 1) -> list[tuple[str, bytes, bytes]]:
        """Look up the first live key again for up to `prefixes_max` prefixes that have had many deletions, so that scans start there.

        Return the empty key ranges between the old and new starting keys. The caller must delete these before writing any other batch.
        Call this only while no batch is waiting to be written. It takes about 2 ms per prefix.
        """
        ranges = []
        for bound_key in list(self._due)[:prefixes_max]:
            del self._due[bound_key]
            family, prefix = bound_key
            self._bounds.move_to_end(bound_key)  # busy prefixes are evicted last
            bound = self._bounds[bound_key]
            bound.deleted = 0
            end = prefix_end(prefix)
            rows = self._store.scan(family, bound.lower, end, 1)
            first = rows[0][0] if rows else end
            # If an old row is still first, the bound cannot move. RocksDB's compact-on-deletion removes the tombstones after it.
            if first > bound.lower:
                # Delete only what was just seen to be empty. Starting at the prefix could delete a put that was not reported.
                ranges.append((family, bound.lower, first))
                bound.lower = first
        return ranges

    def forget(self, group_prefix: bytes) -> None:
        """Forget the cached keys of a group whose rows were replaced or removed as a whole. O(prefixes)."""
        for bound_key in [bound_key for bound_key in self._bounds if bound_key[1].startswith(group_prefix)]:
            del self._bounds[bound_key]
            self._due.pop(bound_key, None)

    def _evict_if_full(self) -> None:
        """If the cache is full, evict the least recently trimmed prefix. Scans of that prefix become slower, but stay correct.

        A prefix gets a second chance if it already has 1% of the deletions that trigger a trim. This protects the few prefixes of the
        `jobs` column family, which collect the deletions of all queues. Otherwise the thousands of per-queue prefixes of the `index` family
        would evict them before they were ever trimmed.
        """
        if len(self._bounds) < self._prefixes_max:
            return
        for _ in range(_SECOND_CHANCES):
            bound_key = next(iter(self._bounds))
            if self._bounds[bound_key].deleted * 100 < self._trim_deletions:
                break
            self._bounds.move_to_end(bound_key)
        oldest, _ = self._bounds.popitem(last=False)
        self._due.pop(oldest, None)
