"""Parse the properties block of an SST file, which holds its statistics and settings.

    name                                    value
    rocksdb.num.entries, .data.size, ...    varint
    rocksdb.block.based.table.index.type    4 bytes, LE
    rocksdb.external_sst_file.global_seqno  8 bytes, LE; may be overwritten on ingestion, and then
                                            counts as 0 for the block's checksum
    rocksdb.compression, .comparator, ...   text
    tikv.min_ts, tikv.max_ts, ...           8 bytes, BE

Sources: RocksDB's table/table_properties.cc, meta_blocks.cc; TiKV's engine_rocks/src/properties.rs.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from types import MappingProxyType

from msgspec import Struct

from bkctl.codec.varint import decode_uvarint
from bkctl.errors import CorruptionError
from bkctl.sst.format.blocks import meta_entries
from bkctl.sst.format.index import HASH_SEARCH, TWO_LEVEL, WITH_FIRST_KEY, IndexShape

EXTERNAL_VERSION = "rocksdb.external_sst_file.version"
GLOBAL_SEQNO = "rocksdb.external_sst_file.global_seqno"
_INDEX_TYPE = "rocksdb.block.based.table.index.type"
_BYTEWISE = ("", "leveldb.BytewiseComparator")
_INDEX_TYPES = (0, HASH_SEARCH, TWO_LEVEL, WITH_FIRST_KEY)


class TableProperties(Struct, frozen=True):
    """An SST file's table properties; a missing property is 0 or empty, and sizes are in bytes.

    Most fields have RocksDB's names. These need a note:

    - `raw_key_size`: the size of the uncompressed internal keys, each 8 bytes longer than its
      user key.
    - `data_size`: the size of the data blocks as stored.
    - `format_version`: 0 in files from older writers, regardless of the footer.
    - `user`: the raw values of all properties, by name.
    """

    num_entries: int
    num_deletions: int
    num_merge_operands: int
    num_range_deletions: int
    num_data_blocks: int
    raw_key_size: int
    raw_value_size: int
    data_size: int
    index_size: int
    filter_size: int
    format_version: int
    creation_time: int
    global_seqno: int
    index: IndexShape
    compression_name: str
    comparator: str
    column_family_name: str
    user: Mapping[str, bytes]

    @property
    def is_bytewise(self) -> bool:
        """Whether the file's keys are sorted with the bytewise comparator."""
        return self.comparator in _BYTEWISE

    def user_u64(self, name: str) -> int | None:
        """Return property `name` as TiKV's 8-byte big-endian integer, or None if it is not one."""
        value = self.user.get(name)
        return int.from_bytes(value, "big") if value is not None and len(value) == 8 else None


def parse_properties(block: bytes) -> TableProperties:
    """Parse an uncompressed properties block; raise CorruptionError for a malformed property."""
    # Intern the names, which are the same in hundreds of open files.
    user = {
        sys.intern(name.decode("utf-8", "backslashreplace")): block[start:end]
        for name, start, end in meta_entries(block)
    }
    return TableProperties(
        num_entries=_number(user, "rocksdb.num.entries"),
        num_deletions=_number(user, "rocksdb.deleted.keys"),
        num_merge_operands=_number(user, "rocksdb.merge.operands"),
        num_range_deletions=_number(user, "rocksdb.num.range-deletions"),
        num_data_blocks=_number(user, "rocksdb.num.data.blocks"),
        raw_key_size=_number(user, "rocksdb.raw.key.size"),
        raw_value_size=_number(user, "rocksdb.raw.value.size"),
        data_size=_number(user, "rocksdb.data.size"),
        index_size=_number(user, "rocksdb.index.size"),
        filter_size=_number(user, "rocksdb.filter.size"),
        format_version=_number(user, "rocksdb.format.version"),
        creation_time=_number(user, "rocksdb.creation.time"),
        global_seqno=_fixed(user, GLOBAL_SEQNO, 8),
        index=_index_shape(user),
        compression_name=_text(user, "rocksdb.compression"),
        comparator=_text(user, "rocksdb.comparator"),
        column_family_name=_text(user, "rocksdb.column.family.name"),
        user=MappingProxyType(user),
    )


def without_global_seqno(block: bytes) -> bytes:
    """Return an SST properties block with its global sequence number reset to 0.

    This undoes the change that RocksDB may make when it ingests the file.
    """
    for name, start, end in meta_entries(block):
        if name == GLOBAL_SEQNO.encode():
            return block[:start] + bytes(end - start) + block[end:]
    return block


def _index_shape(user: Mapping[str, bytes]) -> IndexShape:
    index_type = _fixed(user, _INDEX_TYPE, 4)
    if index_type not in _INDEX_TYPES:
        raise CorruptionError(f"unsupported SST index type {index_type} (bkctl reads types 0 to 3)")
    return IndexShape(
        index_type,
        user_keys=_number(user, "rocksdb.index.key.is.user.key") != 0,
        delta_values=_number(user, "rocksdb.index.value.is.delta.encoded") != 0,
    )


def _number(user: Mapping[str, bytes], name: str) -> int:
    value = user.get(name)
    if value is None:
        return 0
    try:
        number, end = decode_uvarint(value, 0)
    except CorruptionError:
        end = -1
    if end != len(value):
        raise CorruptionError(
            f"the SST file is corrupt: the property {name} is not a number: {value.hex():.40}"
        )
    return number


def _fixed(user: Mapping[str, bytes], name: str, size: int) -> int:
    value = user.get(name, bytes(size))
    if len(value) != size:
        raise CorruptionError(
            f"the SST file is corrupt: the property {name} has {len(value)} bytes instead of {size}"
        )
    return int.from_bytes(value, "little")


def _text(user: Mapping[str, bytes], name: str) -> str:
    return user.get(name, b"").decode("utf-8", "backslashreplace")
