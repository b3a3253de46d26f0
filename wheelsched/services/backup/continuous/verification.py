"""Checks the files of a continuous backup, and narrows its timeline down to the times that can really be restored."""

from __future__ import annotations

import re
from contextlib import aclosing
from dataclasses import replace
from typing import Final

from wheelsched.model import keys
from wheelsched.model.blobs import REF, naming_key, uploaded_at_ms
from wheelsched.services.backup.blob_copies import describe_absent
from wheelsched.services.backup.blob_index import BlobIndex
from wheelsched.services.backup.continuous import layout
from wheelsched.services.backup.continuous.layout import DamagedFile, LogChain
from wheelsched.services.backup.continuous.rebuild import TimelineReader
from wheelsched.services.backup.continuous.timelines import Timeline, read_heads, without_files
from wheelsched.services.blobs.names import refs_absent_from
from wheelsched.store import Store
from wheelsched.store.object_store import ObjectStore

_REF: Final = re.compile(REF.pattern.encode())


def bytes_to_verify(timeline: Timeline) -> int:
    chains = [chain for head in timeline.heads.values() for chain in head.restorable]
    return sum(sum(base.bytes for base in chain.bases) + chain.log_bytes - chain.bases[0].log_bytes for chain in chains)


async def verify(reader: TimelineReader, blobs_url: str = "") -> list[str]:
    """Replay each group to its end, and check every other file's checksum. Return a line for each problem.

    Afterwards, `reader.timeline` covers only the times that need no missing or damaged file. If `blobs_url` is given, it must have
    the blobs that are in use at the end of the timeline.
    """
    index = BlobIndex()
    mentioned = {group: await _verify_group(reader, group, index) for group in sorted(reader.timeline.recorded)}
    blob_faults = await _verify_blobs(reader, mentioned) if mentioned and reader.timeline.about.has_blobs else []
    timeline = reader.timeline
    is_outside = blobs_url and not timeline.faults and not timeline.about.has_blobs
    if is_outside and (absent := await refs_absent_from(ObjectStore(blobs_url, "blobs.url"), index.outside_rows)):
        blob_faults.append(describe_absent(absent, blobs_url))
    pruned = await _pruned_since(reader) if timeline.lost else set()
    lost = [problem for name, problem in timeline.lost.items() if name not in pruned]
    return list(dict.fromkeys([*timeline.head_faults, *lost, *blob_faults]))


async def _verify_group(reader: TimelineReader, group: int, index: BlobIndex) -> set[str]:
    """Check one group's files, add its last state to `index`, and return every text in them that looks like a blob's reference."""
    head, intact, mentioned = reader.timeline.recorded[group], set[str](), set[str]()

    def on_file(name: str, content: bytes) -> None:
        intact.add(name)
        if head.has_blobs:
            mentioned.update(_refs_in(content))

    reader.on_file = on_file
    while reader.timeline.heads[group].restorable:
        chain, base = reader.timeline.start_of(group, None)
        try:
            with reader.scratch_store(chain.bytes_from(base), None) as store:
                async for _ in reader.apply_log(await reader.load_base(store, group, base), chain, base, None):
                    pass
                store.flush(group)
                index.add_group(store, group)
            break
        except DamagedFile as error:
            reader.timeline = await without_files(reader.objects, reader.timeline, [error])
    reader.on_file = None
    errors = []
    for chain in head.restorable:
        async for name, data in reader.files(name for name in layout.names_in(reader.timeline.id, group, chain) if name not in intact):
            try:
                on_file(name, content := layout.unseal(name, data))
                reader.on_bytes(len(content))
            except DamagedFile as error:
                errors.append(error)
        for entry in () if chain.tail is None else chain.tail.entries:
            mentioned.update(_refs_in(entry.payload))
    reader.timeline = await without_files(reader.objects, reader.timeline, errors)
    return mentioned


async def _verify_blobs(reader: TimelineReader, mentioned: dict[int, set[str]]) -> list[str]:
    """Check the copies of blobs, and exclude the periods in which a job used one that is missing or damaged."""
    timeline, intact, faults = reader.timeline, set[str](), dict[str, str]()
    for name in await reader.blob_names():
        ref = name.rpartition("/")[2]
        try:
            await reader.read_blob(name)
            intact.add(ref)
        except DamagedFile as error:
            faults[ref] = str(error)
    excluded = []
    for group, head in timeline.heads.items():
        for chain in head.restorable if (suspects := await reader.without_replicated(mentioned[group] - intact)) else ():
            for ref, last_ms in (await _last_uses(reader, group, chain, suspects)).items():
                excluded.append((uploaded_at_ms(ref) or 0, last_ms))
                # The log may go further back than `backups.keep_s`, but the copy of a blob is deleted on time.
                if last_ms > head.restorable[-1].until_ms - head.keep_s * 1_000:
                    faults.setdefault(ref, f"{ref} is missing from {layout.blobs_folder(timeline.id)}")
    reader.timeline = replace(timeline, excluded=excluded)
    return list(faults.values())


async def _last_uses(reader: TimelineReader, group: int, chain: LogChain, refs: set[str]) -> dict[str, int]:
    """Return, for each of `refs` that a job or a schedule uses during a chain, a time after which none does."""
    base, last_uses = chain.bases[0], {}
    with reader.scratch_store(chain.bytes_from(base), None) as store:
        replayed = await reader.load_base(store, group, base)
        used, checked_ms = _used(store, group, refs), 0
        async with aclosing(reader.apply_log(replayed, chain, base, None)) as entries:
            async for entry in entries:
                used |= _used(store, group, refs & _refs_in(entry.payload))
                if (now_ms := replayed.replica.state.time_ms) >= checked_ms + len(used) * 10:  # many blobs are looked up less often
                    still_used = _used(store, group, used)
                    last_uses.update(dict.fromkeys(used - still_used, now_ms))
                    used, checked_ms = still_used, now_ms
        last_uses.update(dict.fromkeys(used, replayed.replica.state.time_ms))
        return last_uses | dict.fromkeys(_used(store, group, used), chain.until_ms)


def _used(store: Store, group: int, refs: set[str]) -> set[str]:
    return {ref for ref in refs if store.scan(keys.META, prefix := naming_key(group, ref), keys.prefix_end(prefix), 1)}


def _refs_in(content: bytes) -> set[str]:
    return {found[0].decode() for found in _REF.finditer(content)}


async def _pruned_since(reader: TimelineReader) -> set[str]:
    """Return the files that a running cluster has given up since the heads were read."""
    then, now = reader.timeline, await read_heads(reader.objects, reader.timeline.id)
    pruned: set[str] = set()
    for group in then.recorded.keys() & now.recorded.keys():
        before, after = (
            {name for chain in one.recorded[group].restorable for name in layout.names_in(one.id, group, chain)} for one in (then, now)
        )
        if after:  # otherwise the backup was deleted, and has begun again
            pruned |= before - after
    return pruned
