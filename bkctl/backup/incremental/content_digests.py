"""Detect changes in RawKV data without timestamps by comparing digests of key ranges.

    chain      |--file a--|--file b--|  no file  |--file c--|
    digests    |  hash a  |  hash b  |   empty   |  hash c  |
    store now  |   same   | changed  |   empty   |  empty   |
    backup     |          |-new file-|           |          |   covers b and c in full

A range that a backup covers in full replaces all older data of that range, so deletes need no
records. See `bkctl.repository.catalog.chain_coverage`.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from bkctl.keys import KeyRange, KeySet
from bkctl.repository.backupmeta.covered_keys import ContentDigest, CoveredKeys
from bkctl.repository.read.base_chain import BaseChain
from bkctl.repository.read.file_index import ChainFiles
from bkctl.storage.base import Storage


def read_contents(storage: Storage, chain: BaseChain, nothing: bytes) -> tuple[ContentDigest, ...]:
    """Return a digest for each key range of the data that restoring a backup chain would produce.

    The result is in key order. Ranges without data get the digest `nothing`. A range is omitted if
    its file has no digest, or if a later backup in the chain replaced part of that file.
    """
    found: list[ContentDigest] = []
    held: list[KeyRange] = []
    for layer in ChainFiles(storage, chain.backups).newest_first(chain.complete_keys):
        for keys, digest in ((file.keys, file.content) for file in layer.files):
            own = layer.usable.within(keys).ranges
            held += own
            if digest and own == (keys,):
                found.append(ContentDigest(keys, digest))
    found += (
        ContentDigest(keys, nothing) for keys in (chain.complete_keys - KeySet.of(held)).ranges
    )
    return tuple(sorted(found, key=lambda each: each.keys.start_key))


def since_base(
    covered: Iterable[CoveredKeys], unchanged: Iterable[KeyRange], start_ts: int
) -> tuple[CoveredKeys, ...]:
    """Update a backup's list of key ranges to show that the `unchanged` keys depend on its base.

    No files were written for those keys, so a restore must take their data from the base backup.
    Return the ranges `covered`, split so that those keys have the start timestamp `start_ts`.
    """
    since = KeySet.of(unchanged)
    if not since:
        return tuple(covered)
    found: list[CoveredKeys] = []
    for each in covered:
        known = since.within(each.keys)
        found += (replace(each, keys=keys, start_ts=start_ts) for keys in known.ranges)
        found += (replace(each, keys=keys) for keys in (KeySet((each.keys,)) - known).ranges)
    return tuple(sorted(found, key=lambda each: each.keys.start_key))
