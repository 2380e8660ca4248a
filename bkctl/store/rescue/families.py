"""Find the IDs and names of a store's column families without a complete MANIFEST.

The WAL refers to a column family only by its ID, which depends on the order in which TiKV created
the families. The sources, most reliable first, are the valid part of the MANIFEST, the properties
of the SST files, the order of the sections in the OPTIONS file, and the records in the WAL.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

from bkctl.codec.varint import decode_uvarint
from bkctl.errors import CorruptionError

TIKV_FAMILIES = ("default", "lock", "write", "raft")
_GROUP, _TS = 9, 8
_LOCAL_PREFIX = b"\x01"
_WRITE_TYPES, _LOCK_TYPES = b"PDLR", b"PDLS"


def family_of_record(key: bytes, value: bytes) -> str:
    """Return the name of the column family in which TiKV would keep a record."""
    if key.startswith(_LOCAL_PREFIX):
        return "raft"
    # After the prefix come groups of nine bytes, and then a timestamp except in the lock CF.
    rest = (len(key) - 1) % _GROUP
    if value and rest == 0 and value[0] in _LOCK_TYPES and key[-1] >= 0xFF - _TS:
        return "lock"
    if value and rest == _TS and value[0] in _WRITE_TYPES:
        commit_ts = int.from_bytes(key[-_TS:], "big") ^ ((1 << 64) - 1)
        try:
            start_ts = decode_uvarint(value, 1)[0]
        except CorruptionError:
            return "default"
        if commit_ts // 2 <= start_ts <= commit_ts:
            return "write"
    return "default"


def families_in_options(options: str) -> list[str]:
    """Return those of TiKV's column families that the text of an OPTIONS file has, in order."""
    names = re.findall(r'^\[CFOptions "(\w+)"\]$', options, re.MULTILINE)
    return [name for name in dict.fromkeys(names) if name in TIKV_FAMILIES]


def assign_ids(
    known: Mapping[int, str], listed: list[str], in_wal: Mapping[int, str], needed: Iterable[str]
) -> dict[int, str]:
    """Return the name of each column family by ID.

    - `known`: the families that the MANIFEST or an SST file records.
    - `listed`: the families in the OPTIONS file.
    - `in_wal`: the names that the records in the WAL suggest.
    - `needed`: further names that must get an ID.
    """
    names = {**known, 0: "default"}
    by_order = dict(enumerate(listed))
    is_order_valid = in_wal.keys() <= by_order.keys() and all(
        by_order.get(family_id) == name for family_id, name in names.items()
    )
    for family_id, name in (by_order if is_order_valid else in_wal).items():
        if family_id not in names and name not in names.values():
            names[family_id] = name
    for name in (*(listed if is_order_valid else TIKV_FAMILIES), *needed):
        if name not in names.values():
            names[max([*names, *in_wal]) + 1] = name
    return dict(sorted(names.items()))
