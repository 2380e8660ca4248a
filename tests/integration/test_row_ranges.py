"""TiDB selects exactly the rows and index entries of a key range with the condition for it."""

import random
import re

import pytest

from bkctl.repository.read.chain_reader import open_chain
from bkctl.storage.url import open_storage, parse_storage
from bkctl.tidb.ranges.row_ranges import RowFinder
from bkctl.tidb.row.decode import text_in_row
from bkctl.tidb.tablecodec import part_of, table_prefix
from tests.integration.cluster import Cluster, Settings
from tests.integration.tools import bkctl
from tests.tidb.ranges.ends import some_range

pytestmark = pytest.mark.cluster

_TEXTS = [
    "",
    "a",
    "A b",
    "ab ",
    "a\tb",
    "it's",
    "a\\b",
    "12345678",
    "123456789",
    "Zürich",
    "中文😀",
]
_MOMENTS = ["1999-12-31 23:59:59", "2000-01-01 00:00:00", "2024-02-29 12:30:01.25", "2024-03-01"]
VALUES = {
    "tinyint": [-128, -1, 0, 1, 127],
    "int unsigned": [0, 255, 256, 2**32 - 1],
    "bigint unsigned": [0, 5, 2**63 - 1, 2**63, 2**63 + 7, 2**64 - 1],
    "varchar(20)": _TEXTS,
    "varchar(20) collate utf8mb4_general_ci": _TEXTS,
    "varchar(20) collate utf8mb4_unicode_ci": _TEXTS,
    "varchar(20) collate utf8mb4_0900_ai_ci": _TEXTS,
    "varchar(20) collate utf8mb4_0900_bin": _TEXTS,
    "char(20) charset utf8": _TEXTS[:-1],
    "varchar(20) charset latin1": _TEXTS[:-1],
    "varchar(20) charset gbk": [*_TEXTS[:-2], "中文"],
    "varbinary(20)": [*_TEXTS, b"\0", b"\xff\0"],
    "binary(12)": _TEXTS,
    "decimal(4, 1)": [-999.9, -1.5, 0, 0.1, 25.6],
    "decimal(30, 12)": [-(10**17), -0.000001, 0, 1.5, 10**12],
    "double": [-1e300, -0.1, 0, 1e-9, 0.1, 3],
    "float": [-3e38, -0.1, 0, 0.1, 16777216],
    "date": ["0000-00-00", *_MOMENTS],
    "datetime": ["0000-00-00", *_MOMENTS],
    "datetime(3)": _MOMENTS,
    "timestamp(2)": _MOMENTS,
    "time(1)": ["-838:59:59", "-00:00:00.5", "00:00:00", "12:00:00.1", "100:00:00"],
    "year": [0, 1901, 2024, 2155],
    "enum('z', 'a', 'm')": ["z", "a", "m"],
    "set('z', 'a')": ["", "z", "a", "z,a"],
    "bit(64)": [0, 1, 300, 2**64 - 1],
}


def tables(version):
    """Yield the type of the columns `a` and `c`, the keys and the options of each table."""
    for kind in VALUES:
        if "0900" not in kind or version >= (7, 4):
            yield kind, "PRIMARY KEY (a, b) CLUSTERED, KEY i (c)", ""
    for kind in ("tinyint", "bigint unsigned", "decimal(4, 1)"):
        yield kind, "PRIMARY KEY (a) CLUSTERED, KEY i (c), UNIQUE KEY u (c, b)", ""
    yield "varchar(20)", "PRIMARY KEY (a(3), b) CLUSTERED, KEY i (c(2), b)", ""
    yield "varchar(20)", "PRIMARY KEY (b, a) NONCLUSTERED, KEY i (c)", "SHARD_ROW_ID_BITS = 4"
    unique = ", UNIQUE KEY g (a, c) GLOBAL" if version >= (8, 4) else ""
    yield "tinyint", f"KEY i (c){unique}", "PARTITION BY HASH (b) PARTITIONS 2"


def test_conditions_select_the_keys(release, tmp_path):
    chance, url = random.Random(1), f"local://{tmp_path}/backups"
    with Cluster(tmp_path / "cluster", release, Settings()) as cluster:
        cluster.start()
        with cluster.sql() as sql:
            sql.run("SET sql_mode = ''")
            for number, (kind, keys, options) in enumerate(tables(release.version)):
                columns = f"n varchar(9), a {kind}, b int, c {kind} NULL"
                sql.run(f"CREATE TABLE test.t{number} ({columns}, {keys}) {options}")
                pairs = [(a, b) for a in VALUES[kind] for b in (-3, 0, 255, 256)]
                rows = [
                    word
                    for n, pair in enumerate(pairs)
                    for word in (f"r{n}", *pair, chance.choice([None, *VALUES[kind]]))
                ]
                places = ", ".join(["(%s, %s, %s, %s)"] * len(pairs))
                sql.run(f"INSERT IGNORE INTO test.t{number} VALUES {places}", *rows)
            bkctl("backup", *cluster.db_options, "--pd", cluster.pd, "--storage", url)
            sql.run("SET sql_mode = DEFAULT, time_zone = '+05:30'")
            with open_storage(parse_storage(url)) as storage:
                chain = open_chain(storage)
                own = [each for each in chain.tables() if each.database.name == "test"]
                wrong = [
                    problem
                    for table in own
                    for table_id in table.physical_ids
                    for problem in _check(sql, chain, table, table_id, chance)
                ]
    assert len(own) == len(list(tables(release.version)))
    assert not wrong, "\n".join(wrong[:30])


def _check(sql, chain, table, table_id, chance):
    pairs = dict(chain.pairs(table_prefix(table_id), table_prefix(table_id + 1)))
    names = {None: None} | {each.id: each.name for each in table.indexes}
    for key in pairs:
        (found,) = RowFinder([table]).rows(key, key + b"\0")
        has_zero_date = b"\4" + bytes(8) in key and re.search(rb'"Tp":1[02],', table.stored)
        if not (found.exact or has_zero_date or found.index == "g"):
            yield f"{key.hex()} is not found exactly: {found}"
    for _ in range(15 if pairs else 0):
        start, end = some_range(chance, list(pairs))
        found = RowFinder([table]).rows(start, end)
        for index_id, index in names.items():
            keys = [k for k in pairs if start <= k < end and part_of(k).index_id == index_id]
            ranges = [each for each in found if each.index == index]
            selected = [
                row[0]
                for each in ranges
                for row in sql.run(f"SELECT n FROM {each.source} WHERE {each.where}")
            ]
            is_exact = all(each.exact for each in ranges)
            is_right = len(selected) == len(keys) if is_exact else len(selected) >= len(keys)
            if index is None:
                is_right &= {text_in_row(pairs[key], 1) for key in keys} <= set(selected)
            if not is_right:
                yield f"{start.hex()} {end.hex()}: {len(selected)} for {len(keys)} keys: {ranges}"
