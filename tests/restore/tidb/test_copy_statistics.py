"""The statistics in a backup, in both layouts, and the statements that copy them."""

from __future__ import annotations

import json
import struct
from contextlib import contextmanager

import pytest

from bkctl.clients.sql import StatementRejectedError
from bkctl.codec.proto import backup_pb2
from bkctl.errors import CancelledError
from bkctl.keys import KeyRange
from bkctl.repository.read.chain_damage import ChainDamage
from bkctl.repository.read.chain_reader import open_chain
from bkctl.repository.read.lost_keys import Loss
from bkctl.restore.tidb.settings import copy_statistics
from bkctl.restore.tidb.settings.copy_statistics import StatisticsCopier, StatisticsCopy
from bkctl.restore.tidb.settings.saved_statistics import COLUMNS, KEY, SavedStatistics
from bkctl.storage.local import LocalStorage
from bkctl.tidb.schema.table_info import read_model
from bkctl.tidb.tablecodec import TablePart
from tests.sql_forms.watch import note
from tests.support.br.archives import BrArchive, schema
from tests.support.handmade_backups import put
from tests.tidb import made
from tests.tidb.made import column, index, index_key, name_of, number, partitioned, row_key

BLOBS = {"lower_bound", "upper_bound", "value", "cm_sketch"}
KEYS = {"stats_meta": KEY[:1], "stats_buckets": (*KEY, "bucket_id")}
# The saved table 7 has the partition 8, the columns 1 and 2, and the index 3.
OLD = read_model(
    made.table_info(7, "t", index_info=[index(3, "i")], partition=partitioned([8])), ""
)
NEW = read_model(
    made.table_info(
        70,
        "t",
        cols=[column(1, "id", 515, 8), column(2, "v") | {"id": 20}],
        index_info=[index(30, "i")],
        partition=partitioned([80]),
    ),
    "",
)


def saved_rows(name):
    """Return rows about the tables 6 to 9, interleaved, and also about the dropped column 5."""
    if name == "stats_meta":
        return [{"table_id": id, "count": 100, "modify_count": 4} for id in range(6, 10)]
    return [
        {each: b"\xff'" if each in BLOBS else 2 for each in COLUMNS[name]}
        | {"table_id": id, "is_index": is_index, "hist_id": histogram}
        | ({"correlation": 0.5, "cm_sketch": None} if name == "stats_histograms" else {})
        for is_index, histogram in ((0, 2), (0, 5), (1, 3))
        for id in range(6, 10)
    ]


def cell(value):
    if isinstance(value, float):
        return struct.pack(">d", -value)  # The sign bit of a positive number is set.
    return struct.pack("<q", value) if isinstance(value, int) else value


def definition(id, name, names, *, is_clustered):
    key = KEYS.get(name, KEY)
    is_handle = is_clustered and len(key) == 1
    kinds = dict.fromkeys(BLOBS, 251) | {"correlation": 5}
    columns = [column(at, each, 0, kinds.get(each, 8)) for at, each in enumerate(names, 1)]
    for each in columns:
        each["type"] |= {"Charset": "binary", "Collate": "binary", "Flen": -1, "Decimal": -1}
        each["type"]["Flag"] = 3 if is_clustered and each["name"]["L"] in key else 0
    parts = [{"name": name_of(each), "offset": names.index(each)} for each in key]
    own = index(1, "tbl") | {"idx_cols": parts, "is_primary": is_clustered}
    clustering = {"pk_is_handle": is_handle, "is_common_handle": is_clustered and not is_handle}
    return made.table_info(id, name, cols=columns, index_info=[own] * (not is_handle), **clustering)


def back_up(folder, *, is_clustered=False, without_column="", without_row=-1):
    archive = BrArchive(folder)
    for id, name in enumerate(COLUMNS, 20):
        names = [each for each in COLUMNS[name] if each != without_column]
        table = definition(id, name, names, is_clustered=is_clustered)
        database = schema("__TiDB_BR_Temporary_mysql").db
        archive.meta.schemas.append(
            backup_pb2.Schema(db=database, table=json.dumps(table).encode())
        )
        pairs, key_names = {}, KEYS.get(name, KEY)
        for at, row in enumerate(saved_rows(name)):
            key = b"".join(b"\x03" + number(row[each]) for each in key_names)
            handle = number(at * at)
            if is_clustered:
                handle = key[1:] if table["pk_is_handle"] else key
            elif name in ("stats_top_n", "stats_fm_sketch"):
                pairs[index_key(id, 1, key + b"\x03" + handle)] = b"0"
            else:
                pairs[index_key(id, 1, key)] = struct.pack(">q", at * at)
            stored = (each for each in names if not (is_clustered and each in key_names))
            if (name, at) != ("stats_top_n", without_row):
                cells = {names.index(each) + 1: cell(row[each]) for each in stored}
                pairs[row_key(id, handle)] = made.row_v2(cells)
        records = [put(key, 10, value) for key, value in sorted(pairs.items())]
        archive.add("write", records, (b"t" + number(id), TablePart(id).end))
    return open_chain(LocalStorage(archive.publish()))


class Target:
    """A session that records committed statements. `analyzed` are the histograms that it has."""

    def __init__(self, analyzed=(), error=None, *, has_mark=True):
        self.analyzed, self.error, self.has_mark = analyzed, error, has_mark
        self.committed, self.pending = [], []

    def rows(self, statement):
        note(statement)
        if statement.startswith("SHOW COLUMNS"):
            return [("last_stats_histograms_version",)] * self.has_mark
        return self.analyzed if "stats_histograms" in statement else ()

    @contextmanager
    def transaction(self):
        self.pending = []
        yield self

    def run(self, statement):
        note(statement)
        if self.error:
            raise self.error
        self.pending.append(statement)

    def commit(self):
        self.committed += self.pending

    def values(self):
        inserts = (each for each in self.committed if " VALUES (" in each)
        return [each.split(" VALUES ")[1].split(" ON DUP")[0] for each in inserts]


def copy(chain, target, new=NEW):
    job = StatisticsCopy(OLD, new, {70: 90, 80: 100})
    StatisticsCopier(target, SavedStatistics([chain], ChainDamage()), lambda: 999).run([job])
    return job


@pytest.mark.parametrize("is_clustered", [False, True])
def test_only_the_rows_about_one_table_are_read(tmp_path, is_clustered):
    saved = SavedStatistics([back_up(tmp_path / "b", is_clustered=is_clustered)], ChainDamage())
    for name in COLUMNS:
        assert list(saved.rows(name, 7)) == [e for e in saved_rows(name) if e["table_id"] == 7]
        assert not list(saved.rows(name, 5))


def test_the_first_chain_with_undamaged_statistics_is_read(tmp_path):
    whole, other = back_up(tmp_path / "b"), BrArchive(tmp_path / "other")
    other.meta.schemas.append(schema("shop", "t", 7))
    chains = [open_chain(LocalStorage(other.publish())), whole]
    assert not list(SavedStatistics(chains[:1], ChainDamage()).rows("stats_meta", 7))
    assert len(list(SavedStatistics(chains, ChainDamage()).rows("stats_meta", 7))) == 1
    loss = Loss(KeyRange(row_key(20, number(1)), row_key(20, number(2))), "corrupt")
    for damage in ChainDamage(lost=(loss,)), ChainDamage(uncertain=(loss,)):
        assert not list(SavedStatistics(chains, damage).rows("stats_meta", 7))


@pytest.mark.parametrize("has_mark", [False, True])
def test_rows_get_the_new_ids_a_new_version_and_the_restored_count(tmp_path, has_mark):
    job = copy(back_up(tmp_path / "b"), target := Target(has_mark=has_mark))
    assert (job.done, job.problem) == ({70, 80}, "")
    rests = "2, 2, 2, 2, x'ff27', x'ff27'", "x'ff27', 2", "x'ff27'", "2, 2, 2, NULL, 2, 0.5, 999"
    assert target.values() == [
        f"({id}, 0, 20, {rest}),({id}, 1, 30, {rest})" for id in (70, 80) for rest in rests
    ]
    mark = "last_stats_histograms_version = 999, " * has_mark
    assert f"id = 70, version = 999, {mark}count = 90, modify_count = 14 " in target.committed[4]


def test_statements_are_split(tmp_path, monkeypatch):
    monkeypatch.setattr(copy_statistics, "_STATEMENT_BYTES", 10)
    copy(back_up(tmp_path / "b"), target := Target())
    assert [each.count("(") for each in target.values()] == [1] * 16


@pytest.mark.parametrize(
    ("analyzed", "copied"),
    [([(0, 20, 2), (1, 30, 2)], set()), ([(1, 30, 2)], {"0, 20"}), ([(1, 30, 1)], set())],
)
def test_analyzed_histograms_are_kept_and_formats_are_not_mixed(tmp_path, analyzed, copied):
    assert copy(back_up(tmp_path / "b"), target := Target(analyzed)).done == {70, 80}
    assert {row[4:9] for each in target.values() for row in each[1:].split(",(")} == copied


@pytest.mark.parametrize(
    ("fault", "error", "problem"),
    [
        ({"without_column": "ndv"}, None, "mysql.stats_buckets has an unknown layout"),
        ({"without_row": 9}, None, "mysql.stats_top_n do not match their index"),
        ({}, StatementRejectedError("INSERT command denied", 1142), "denied"),
        ({}, StatementRejectedError("Region is unavailable", 9005), "unavailable"),
    ],
)
def test_a_failure_is_recorded_and_commits_nothing(tmp_path, fault, error, problem):
    job = copy(back_up(tmp_path / "b", **fault), target := Target(error=error))
    assert problem in job.problem
    assert (job.done, target.committed) == (set(), [])


def test_a_signal_stops_the_restore(tmp_path):
    with pytest.raises(CancelledError):
        copy(back_up(tmp_path / "b"), Target(error=CancelledError(2)))


def test_the_copy_stops_when_the_time_is_up(tmp_path, monkeypatch):
    monkeypatch.setattr(copy_statistics, "COPY_SECONDS", 0.0)
    job = copy(back_up(tmp_path / "b"), target := Target())
    assert (job.problem, target.committed) == ("the time for that was up", [])


def test_a_table_that_was_altered_gets_nothing(tmp_path):
    altered = read_model(made.table_info(70, "t", cols=[column(1, "id", 515, 8)]), "")
    assert not copy(back_up(tmp_path / "b"), target := Target(), altered).done
    assert not target.committed
