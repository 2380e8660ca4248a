"""Define the tables of the production-shaped store, their rows and their Regions.

Every table has a Region of its own, and every fortieth table has several. A tenth of the Regions
are busy. Each Region holds only a few rows, because the store is about the cost of opening it.
The store is the only voter, so that it can be backed up alone.
"""

from __future__ import annotations

import json
import random
import struct
from collections.abc import Iterator
from functools import cache

from msgspec import Struct

from bkctl.bench.shop import schema
from bkctl.bench.shop.schema import BIGINT, DATETIME, DECIMAL, KEY_FLAGS, TEXT, VARCHAR, ShopColumn
from bkctl.codec.memcomparable import encode
from bkctl.codec.proto import metapb_pb2
from bkctl.tidb.tablecodec import hash_range, table_prefix
from tests.bench.production.shape import StoreShape
from tests.bench.production.stencil import INDEXES

STORE_ID, TERM = 1, 9
SHORT_VALUE_MAX = 255
ROW_IDS = 1 << 20
"""The number of row IDs in a Region."""

_FIRST_DATABASE, _FIRST_TABLE, _TABLES_PER_DATABASE = 100, 100_000, 100
_LARGE_TABLE_EVERY, _BUSY_REGION_EVERY = 40, 10
_ROW_HEAD = struct.Struct("<BBHHBBHH")
_PROSE_WORDS, _VOCABULARY = 100_000, 400
_USED_COLUMNS = (
    ShopColumn("id", BIGINT, 20, KEY_FLAGS),
    ShopColumn("updated", BIGINT, 20),
    ShopColumn("note", TEXT, 65535),
)
_NULL_COLUMNS = ((VARCHAR, 64), (BIGINT, 20), (DATETIME, 19), (DECIMAL, 12))
_MOST_NULL_COLUMNS = 17
# The other fields that TiDB 8.5 writes, for their size.
_COLUMN_FIELDS = {
    **dict.fromkeys(["origin_default", "origin_default_bit", "default", "default_bit"]),
    **dict.fromkeys(["dependences", "change_state_info"]),
    **dict.fromkeys(["default_is_expr", "generated_stored", "hidden"], False),
    **dict.fromkeys(["generated_expr_string", "comment"], ""),
}
_TYPE_FIELDS = {"Elems": None, "ElemsIsBinaryLit": None, "Array": False}
_TABLE_FIELDS = {
    **dict.fromkeys(["constraint_info", "fk_info", "view", "sequence", "Lock", "tiflash_replica"]),
    **dict.fromkeys(["policy_ref_info", "stats_options", "exchange_partition_info", "ttl_info"]),
    **dict.fromkeys(["auto_inc_id", "auto_id_cache", "auto_rand_id", "max_fk_id", "max_cst_id"], 0),
    **dict.fromkeys(["ShardRowIDBits", "max_shard_row_id_bits", "auto_random_bits"], 0),
    **dict.fromkeys(["pre_split_regions", "temp_table_type", "cache_table_status", "revision"], 0),
    **dict.fromkeys(["comment", "compression"], ""),
}


class GeneratedRegion(Struct, frozen=True):
    """A generated Region, with its last Raft index before Raft Engine's oldest append file.

    Its rows are those of the table with the number `table`, from `first_row` on. The first Region
    has TiDB's meta keys instead, and its `table` is -1.
    """

    meta: metapb_pb2.Region
    table: int
    first_row: int
    index: int
    is_busy: bool

    def key(self, row: int) -> bytes:
        """Return the unencoded key of the Region's row with the number `row`."""
        return _row_key(self.table, self.first_row + row)


def make_regions(shape: StoreShape, rng: random.Random) -> list[GeneratedRegion]:
    """Return the Regions in key order."""
    large = range(0, shape.tables, _LARGE_TABLE_EVERY)
    starts = [(table, 0) for table in range(-1, shape.tables)]
    for extra in range(shape.regions - len(starts)):
        starts.append((large[extra % len(large)], (extra // len(large) + 1) * ROW_IDS))
    starts.sort()
    keys = [encode(_row_key(t, row) if row else table_prefix(table_id(t))) for t, row in starts]
    keys = [b"", *keys[1:], b""]
    regions = []
    for place, number in enumerate(rng.sample(range(1, 10 * len(starts)), len(starts))):
        region_id, is_busy = 10 * number, place % _BUSY_REGION_EVERY == 1
        meta = metapb_pb2.Region(
            id=region_id,
            start_key=keys[place],
            end_key=keys[place + 1],
            region_epoch=metapb_pb2.RegionEpoch(conf_ver=1, version=rng.randrange(1, 20_000)),
            peers=[metapb_pb2.Peer(id=region_id + 1, store_id=STORE_ID)],
        )
        index = rng.randrange(INDEXES.start + 100, 1 << 24) if is_busy else rng.randrange(100, 9999)
        regions.append(GeneratedRegion(meta, *starts[place], index, is_busy))
    return regions


def row_head(note: bytes) -> bytes:
    """Return the bytes of a generated row (TiDB row format 2) before its last two column values.

    The caller appends eight bytes for the column `updated`, and then the text `note`.
    """
    return _ROW_HEAD.pack(0x80, 0, 2, 0, 2, 3, 8, 8 + len(note))


def make_note(rng: random.Random, *, is_long: bool) -> bytes:
    """Return a random column text; with `is_long`, its row is too long for the write CF."""
    prose, chance = _prose(), rng.random()
    length = int(SHORT_VALUE_MAX + 1500 * chance**3 if is_long else 20 + 200 * chance**2)
    start = int(rng.random() * (len(prose) - length))
    return prose[start : start + length]


def table_id(table: int) -> int:
    """Return the ID of the table with the number `table`."""
    return _FIRST_TABLE + table


def table_name(table: int) -> str:
    """Return the name, as DATABASE.TABLE, of the generated table with the number `table`."""
    return f"tenant_{table // _TABLES_PER_DATABASE}.table_{table}"


def meta_pairs(tables: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield TiDB's unencoded meta keys and their values for the generated tables, in key order."""
    pairs: dict[bytes, bytes | int] = dict(schema.cluster_settings())
    for table in range(tables):
        database_id = _FIRST_DATABASE + table // _TABLES_PER_DATABASE
        if table % _TABLES_PER_DATABASE == 0:
            pairs |= schema.definitions(table_name(table).partition(".")[0], database_id, [])
        key, _ = hash_range(b"DB:%d" % database_id, b"Table:%d" % table_id(table))
        pairs[key] = table
    for key, value in sorted(pairs.items()):
        yield key, value if isinstance(value, bytes) else _definition(value)


def _definition(table: int) -> bytes:
    name = table_name(table).partition(".")[2]
    head = {"id": table_id(table), "name": {"O": name, "L": name}}
    return _json(head)[:-1] + b"," + _after_name(table % _MOST_NULL_COLUMNS)[1:]


@cache
def _after_name(null_columns: int) -> bytes:
    """Return a generated table's JSON definition, without its ID and name.

    `null_columns` is the number of extra columns, in which rows have no value.
    """
    extra = [
        ShopColumn(f"attribute_{number}", *_NULL_COLUMNS[number % len(_NULL_COLUMNS)])
        for number in range(null_columns)
    ]
    info = schema.table_info(schema.ShopTable(0, "", (*_USED_COLUMNS, *extra)))
    del info["id"], info["name"]
    for column in info["cols"]:
        column |= _COLUMN_FIELDS | {"type": column["type"] | _TYPE_FIELDS}
    return _json(info | _TABLE_FIELDS)


def _json(document: object) -> bytes:
    return json.dumps(document, separators=(",", ":")).encode()


def _row_key(table: int, row: int) -> bytes:
    return table_prefix(table_id(table)) + b"_r" + (row | 1 << 63).to_bytes(8, "big")


@cache
def _prose() -> bytes:
    rng = random.Random(0)
    letters = b"etaoinshrdlucmfwyp"
    words = [bytes(rng.choices(letters, k=rng.randint(3, 12))) for _ in range(_VOCABULARY)]
    weights = [1 / rank for rank in range(1, _VOCABULARY + 1)]
    return b" ".join(rng.choices(words, weights, k=_PROSE_WORDS))
