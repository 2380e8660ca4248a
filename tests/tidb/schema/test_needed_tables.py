"""Tests that a command on one table decodes only what it needs, and finds the same tables."""

from __future__ import annotations

import json
import random
from bisect import bisect_left
from types import SimpleNamespace

import pytest

from bkctl.export.model.schemas import read_schemas
from bkctl.history.model import KeyHistory, Version
from bkctl.history.schemas import physical_tables
from bkctl.tidb.schema import meta_reader
from bkctl.tidb.schema.meta_reader import SchemaReader
from bkctl.tidb.schema.named_keys import NamedKeys
from bkctl.tidb.table_filter import TableFilter
from tests.tidb.made import meta_key, name_of, partitioned, table_info

NAMES = ("orders", "ORDERS_r1", "a.b", "b", "x<y", 'q"`\\', "Größe", "表", "t/p0")
FILTERS = ("shop.orders", "*.b", "S*.*", "*.GRÖßE", "a.`x<y`", '*./["表]/', "`shop.a`.b", "no.*")


def encoded(document: dict, rng: random.Random) -> bytes:
    """Return JSON as Go writes it, or with other escapes or another order of the fields."""
    style = rng.randrange(4)
    if style == 0:
        return json.dumps(document, sort_keys=True).encode()
    text = json.dumps(document, separators=(",", ":"), ensure_ascii=style == 1)
    return text.replace("<", "\\u003c").encode()


def draw(rng: random.Random, more_databases: int = 0) -> dict[bytes, bytes]:
    pairs, table_id = {}, 1000
    databases = ["Shop", "a", "shop.a", "mysql", *(f"d{n}" for n in range(more_databases))]
    for database_id, database in enumerate(databases, 8):
        key = b"DB:%d" % database_id
        pairs[meta_key(b"DBs", key)] = encoded(
            {"id": database_id, "db_name": name_of(database)}, rng
        )
        for name in rng.sample(NAMES, 6 if database_id < 12 else 1):
            table_id += 3
            partition = partitioned([table_id + 1, table_id + 2]) if rng.random() < 0.3 else None
            info = table_info(table_id, name, partition=partition)
            pairs[meta_key(key, b"Table:%d" % table_id)] = encoded(info, rng)
            # A renamed table has its counter in another database.
            home = b"DB:%d" % rng.randrange(8, 8 + len(databases))
            pairs[meta_key(home, b"TID:%d" % table_id)] = b"%d" % (table_id * 10)
    return pairs


def reader_of(pairs: dict[bytes, bytes]) -> SchemaReader:
    keys = sorted(pairs)
    return SchemaReader(
        lambda start, end: (
            (key, pairs[key]) for key in keys[bisect_left(keys, start) : bisect_left(keys, end)]
        )
    )


@pytest.mark.parametrize("more_databases", [0, 40])
def test_a_filter_gets_the_same_tables_and_counters(more_databases: int) -> None:
    for seed in range(10):
        rng = random.Random(seed)
        pairs = draw(rng, more_databases)
        every = list(reader_of(pairs).all_tables())
        assert len(every) == 24 + more_databases
        for text in FILTERS:
            wanted = TableFilter.parse([text, *rng.sample(["!*.orders", "a.b", "!a.*"], 1)])
            found = read_schemas(reader_of(pairs), wanted)
            assert list(found.tables) == [each for each in every if each.matches(wanted)]
            assert found.has_tables
            for table in found.tables:
                assert found.document_of(table)["auto_inc_id"] == table.id * 10 + 1


def test_a_name_in_a_key_has_the_same_meanings() -> None:
    for seed in range(3):
        reader = reader_of(draw(random.Random(seed)))
        every = NamedKeys(reader.all_tables())
        for name in (name for table in every.tables for name in table.physical_names.values()):
            for text in (name, f"{name.lower()}_r1", f"{name}:index"):
                found = NamedKeys.read(reader, [text])
                assert list(found._meanings(text)) == list(every._meanings(text)) != []


def test_only_the_selected_definition_is_decoded(monkeypatch: pytest.MonkeyPatch) -> None:
    pairs = {meta_key(b"DBs", b"DB:2"): json.dumps({"id": 2, "db_name": name_of("a")}).encode()}
    for number in range(100, 200):
        info = table_info(number, f"t{number}")
        pairs[meta_key(b"DB:2", b"Table:%d" % number)] = json.dumps(info).encode()
    decoded, read_head = [], meta_reader.read_head
    monkeypatch.setattr(meta_reader, "read_head", lambda *a: decoded.append(a) or read_head(*a))
    assert len(read_schemas(reader_of(pairs), TableFilter.parse(["A.T150"])).tables) == 1
    assert len(NamedKeys.read(reader_of(pairs), ["a.t150_r7"]).tables) == 1
    assert len(decoded) == 2


def test_a_counter_in_a_dropped_database_is_read_before_the_source_is_closed() -> None:
    pairs = {
        meta_key(b"DBs", b"DB:2"): json.dumps({"id": 2, "db_name": name_of("a")}).encode(),
        meta_key(b"DB:2", b"Table:9"): json.dumps(table_info(9, "t", old_schema_id=7)).encode(),
        meta_key(b"DB:7", b"TID:9"): b"41",
    }
    found = read_schemas(reader_of(pairs))
    pairs.clear()
    assert found.document_of(found.tables[0])["auto_inc_id"] == 42


def test_a_history_has_the_same_definitions_for_the_selected_tables() -> None:
    for seed in range(10):
        rng = random.Random(seed)
        reader = reader_of(draw(rng))
        versions: dict[bytes, list[Version]] = {}
        for ts, table in enumerate(rng.sample(list(reader.all_tables()), 5), 11):
            # Rename the table, perhaps into another database.
            field, database = b"Table:%d" % table.id, rng.choice(reader.databases)
            renamed = encoded(table.document | {"name": name_of(rng.choice(NAMES))}, rng)
            versions[meta_key(b"DB:%d" % table.database.id, field)] = [Version(ts, 1, None)]
            versions[meta_key(b"DB:%d" % database.id, field)] = [Version(ts, 1, renamed)]
        changes = [KeyHistory(key, None, own) for key, own in sorted(versions.items())]
        history = SimpleNamespace(
            start_ts=10,
            schemas=lambda needed, reader=reader: (reader.databases, reader.all_tables(needed)),
            changed=lambda start, end, own=changes: [e for e in own if start <= e.key < end],
        )
        for text in FILTERS:
            wanted = TableFilter.parse([text])
            found, expected = (
                [
                    (each.id, each.until, [(one.since, one.info) for one in each.definitions])
                    for each in physical_tables(history, given)
                    if each.matches(wanted)
                ]
                for given in (wanted, None)
            )
            assert found == expected, (seed, text)
