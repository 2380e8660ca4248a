"""A read of a log compares its keys with later backups, and records and honors the result."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from bkctl.codec.proto import backup_pb2
from bkctl.errors import UsageError
from bkctl.history.sources.log import log_history
from bkctl.keys import KeyRange, KeySet
from bkctl.pitr.log.backup import open_log
from bkctl.pitr.replay.backup import ReplayedBackup, ReplayRequest, replaying, select_keys
from bkctl.pitr.replay.comparing import comparison, later_backups
from bkctl.pitr.replay.comparing.comparison_record import Difference, chain_hash, read_record
from bkctl.pitr.replay.comparing.cross_check import CrossCheck
from bkctl.repository.catalog.checks import CheckRecords, FindingKind, OpenFinding
from bkctl.repository.catalog.listing import read_catalog
from bkctl.repository.read.chain_reader import BackupChoice
from bkctl.storage.base import DeniedError
from bkctl.storage.local import LocalStorage
from bkctl.storage.url import StorageSpec
from bkctl.tidb.schema.ingest_record import IngestRecord
from bkctl.tidb.tablecodec import TablePart, string_key
from bkctl.user_data import unmarked
from bkctl.verdict.decision import Use, Verdict
from bkctl.verdict.kinds import Level
from tests.support.br.archives import BrArchive, schema
from tests.support.br.log_writer import LogWriter
from tests.support.br.table_backups import row_key, table_info
from tests.support.console import Outcome, bkctl
from tests.support.handmade_backups import put
from tests.support.pitr.scenes import allowing_gaps

ONE, TWO, INDEXED = 5, 6, 7
NAMES = {ONE: "one", TWO: "two", INDEXED: "indexed"}
OLD = {1: 2, 2: 2}
SPREAD = "may also lack changes"
ENTRY = TablePart(INDEXED, 1).prefix + b"entry"


class Repository:
    """A backup `base` at 10 and a log until 100. A row's value is its commit time."""

    def __init__(self, folder: Path) -> None:
        self.path, self.log = folder / "repo", LogWriter(folder / "log", 5)
        self.backup("base", 10, {ONE: OLD, TWO: OLD})
        # An index entry shows that the task has no filter.
        self.log.put(ENTRY, b"0", 11, 12)
        self.log.delete(ENTRY, 13, 14)

    def backup(self, name, end_ts, rows, names=NAMES, entry_ts=0, *, has_mysql=False) -> None:
        archive = BrArchive(self.path / name, end_version=end_ts)
        if has_mysql:
            system = schema("__TiDB_BR_Temporary_mysql")
            system.db = json.dumps(json.loads(system.db) | {"id": 1}).encode()
            archive.meta.schemas.append(system)
        for id, table in names.items():
            index = {"id": 1, "idx_name": {"O": "k", "L": "k"}, "state": 5}
            info = table_info(table, id) | {"index_info": [index] if id == INDEXED else None}
            stored = backup_pb2.Schema(db=schema("shop").db, table=json.dumps(info).encode())
            archive.meta.schemas.append(stored)
            own, part = rows.get(id, {}).items(), TablePart(id)
            if records := [put(row_key(id, n), ts, b"%d" % ts, ts - 1) for n, ts in own]:
                archive.add("write", records, (part.prefix, part.end))
        if entry_ts:
            part = TablePart(INDEXED, 1)
            archive.add("write", [put(ENTRY, entry_ts, b"0", 1)], (part.prefix, part.end))
        archive.publish()

    def write(self, table_id: int, handle: int, ts: int) -> None:
        self.log.put(row_key(table_id, handle), b"%d" % ts, ts - 1, ts)

    def read(self, at: int, base=None, keys: KeySet | None = None, jobs=1) -> ReplayedBackup:
        gate = allowing_gaps()
        self.notices = gate.verdict.notices
        choice = BackupChoice(StorageSpec("local", str(self.path)), base, at, gate=gate)
        select = select_keys(None) if keys is None else lambda tables: keys
        log = open_log(LocalStorage(self.log.finish(100)))
        with replaying(ReplayRequest(choice, select, jobs=jobs), log) as replay:
            return replay

    def gaps(self, at: int, base: str | None = None) -> str:
        return unmarked("\n".join(gap.reason for gap in self.read(at, base).gaps))

    def corrupt(self, name: str) -> None:
        for path in (self.path / name).rglob("*.sst"):
            path.write_bytes(bytes(path.stat().st_size))

    def add_finding(self, name: str, kind: FindingKind) -> None:
        storage = LocalStorage(self.path)
        subject = read_catalog(storage).chains.look_up(name).subject
        CheckRecords(storage).update(subject, [OpenFinding(kind, "found")])

    def get(self, table_id: int, at: int) -> Outcome:
        return bkctl("get", row_key(table_id, 1).hex(), *self.source, "--at", at, "--json")

    @property
    def records(self) -> list[Path]:
        return list(self.path.glob(".bkctl-checks/*.compared_*"))

    @property
    def source(self) -> tuple[object, ...]:
        return "--storage", self.path, "--log", self.log.finish(100)


def is_refused(history, table_id: int) -> bool:
    try:
        history.unobserved(table_id)
    except UsageError as e:
        return "the later backup" in str(e)
    return False


@pytest.fixture
def repo(tmp_path: Path) -> Repository:
    return Repository(tmp_path)


def test_a_lost_commit_refuses_its_table_until_the_later_backup(repo):
    repo.backup("later", 60, {ONE: {1: 2, 2: 30}, TWO: OLD})
    assert [repo.gaps(at) for at in (29, 60, 70)] == [""] * 3
    (gap,) = repo.read(30).gaps
    assert (row_key(ONE, 1) in gap.keys, row_key(TWO, 1) in gap.keys) == (True, False)
    assert "use backup base without --log, or backup later for times from" in gap.reason
    assert "use backup later as the base" in repo.gaps(70, "base")


def test_a_lost_delete_is_placed_only_after_the_last_write_of_its_row(repo):
    repo.write(TWO, 2, 40)
    repo.backup("later", 60, {ONE: {1: 2}, TWO: {1: 2}})
    assert ["`two`" in repo.gaps(at) for at in (40, 41)] == [False, True]
    assert "`one` has outdated rows: the later backup later lacks rows" in repo.gaps(11)


@pytest.mark.parametrize("is_recorded", [False, True])
def test_back_dated_rows_refuse_all_times_unless_a_later_import_explains_them(repo, is_recorded):
    if is_recorded:
        record = IngestRecord(50, (ONE,))
        repo.log.put(record.key, record.value, 51, 52)
    repo.backup("later", 60, {ONE: OLD | {3: 4}, TWO: OLD})
    assert ["`one`" in repo.gaps(at) for at in (20, 55)] == [not is_recorded, True]


def test_an_index_that_differs_can_be_rebuilt(repo):
    repo.backup("later", 60, {ONE: OLD, TWO: OLD}, entry_ts=30)
    assert [gap.index for gap in repo.read(40).gaps] == [(INDEXED, 1)]


def test_lost_ddl_refuses_the_table(repo):
    repo.backup("later", 60, {ONE: OLD, TWO: OLD}, NAMES | {TWO: "renamed"})
    (reason,) = repo.gaps(40).splitlines()
    assert "`two`: the later backup later has another definition" in reason


def test_a_table_that_one_backup_lacks_is_checked_by_the_next(repo):
    repo.backup("filtered", 50, {ONE: OLD}, {ONE: "one"})
    assert (repo.gaps(40), repo.read(40).cross_check) == ("", CrossCheck(unchecked_after=10))
    repo.backup("later", 60, {ONE: OLD, TWO: {1: 2}})
    assert "`two`" in repo.gaps(40)


@pytest.mark.parametrize("is_doubted", [False, True])
def test_a_doubted_backup_or_one_after_the_log_shows_only_its_commits(repo, is_doubted):
    repo.backup("later", 60 if is_doubted else 200, {ONE: {1: 2}, TWO: {1: 30, 2: 2}})
    if is_doubted:
        repo.add_finding("later", FindingKind.STORE)
    (reason,) = repo.gaps(40).splitlines()
    assert "`two`" in reason
    assert (repo.read(20).cross_check, repo.records) == (CrossCheck(unchecked_after=10), [])


INTACT = {ONE: OLD, TWO: OLD}
ONLY_ONE = {ONE: "one", INDEXED: "indexed"}


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("rows", "names", "finding", "refused", "suspected"),
    [
        pytest.param(INTACT, NAMES, None, [], [], id="equal"),
        pytest.param(INTACT, NAMES, FindingKind.ROWS, [], [], id="equal to a doubted backup"),
        pytest.param({ONE: OLD, TWO: {1: 2, 2: 30}}, NAMES, None, [TWO], [], id="lost commit"),
        pytest.param({ONE: OLD, TWO: {1: 2}}, NAMES, None, [TWO], [], id="lost delete"),
        pytest.param({ONE: OLD, TWO: OLD | {3: 4}}, NAMES, None, [TWO], [], id="back-dated row"),
        pytest.param(INTACT, NAMES | {TWO: "renamed"}, None, [TWO], [], id="lost RENAME"),
        pytest.param({ONE: OLD}, ONLY_ONE | {9: "two"}, None, [TWO, 9], [], id="lost TRUNCATE"),
        pytest.param({ONE: OLD}, ONLY_ONE, None, [], [TWO], id="lost DROP or br's filter"),
        pytest.param(INTACT | {3: OLD}, NAMES | {3: "old"}, None, [], [], id="filtered base"),
        pytest.param(
            {ONE: {1: 2}, TWO: {1: 30, 2: 2}}, NAMES, FindingKind.STORE, [TWO], [ONE], id="doubted"
        ),
    ],
)
def test_a_read_and_verify_reach_one_conclusion(repo, rows, names, finding, refused, suspected):
    shutil.rmtree(repo.path / "base")
    repo.backup("base", 10, INTACT, has_mysql=True)
    repo.backup("later", 60, rows, names, has_mysql=True)
    if finding:
        repo.add_finding("later", finding)

    def read() -> tuple[list[int], list[int]]:
        replay = repo.read(40)
        assert replay.warnings == ()
        suspicions = (e for e in repo.notices if e.level is Level.SUSPECTED)
        gaps, doubts = (
            [id for id in (3, ONE, TWO, INDEXED, 9) if any(row_key(id, 1) in e.keys for e in own)]
            for own in (replay.gaps, [e for e in suspicions if SPREAD not in str(e)])
        )
        return gaps, doubts

    def take_records() -> set[Difference] | None:
        storage = LocalStorage(repo.path)
        catalog = read_catalog(storage)
        base, later = map(catalog.chains.look_up, ("base", "later"))
        record = read_record(CheckRecords(storage), later, chain_hash(catalog, base))
        for each in repo.records:
            each.unlink()
        return set(record.differences) if record else None

    assert read() == (refused, suspected)
    by_read = take_records()
    outcome = bkctl("verify", "--json", *repo.source, "--jobs", 1)
    (compared,) = outcome.document[-1]["log_comparisons"]
    assert sorted(e["table_id"] for e in compared["findings"]) == sorted(refused + suspected)
    assert outcome.code == (5 if refused or suspected else 0)
    assert read() == (refused, suspected)
    assert take_records() == by_read
    assert (by_read is None) == bool(finding)


def test_a_suspicion_ends_with_the_next_backup_and_lets_the_read_finish(repo, tmp_path):
    repo.backup("later", 60, {ONE: {1: 2}, TWO: OLD})
    repo.add_finding("later", FindingKind.ROWS)
    command = "restore", *repo.source, "--at", 40, "--to"
    outcome = bkctl(*command, tmp_path / "first")
    assert (outcome.code, "may itself be incomplete" in outcome.stderr) == (8, True)
    repo.backup("next", 80, INTACT)
    assert bkctl(*command, tmp_path / "second").code == 0


def test_a_backup_that_lacks_a_logged_commit_refuses_nothing(repo):
    repo.write(ONE, 1, 30)
    repo.backup("later", 60, {ONE: OLD, TWO: OLD})
    assert repo.gaps(40) == ""


def test_a_corrupt_backup_refuses_only_with_an_earlier_finding(repo):
    repo.backup("later", 60, {ONE: OLD, TWO: OLD})
    repo.corrupt("later")
    replay = repo.read(40)
    assert (replay.gaps, replay.cross_check) == ((), CrossCheck(unchecked_after=10))
    assert ["cannot check the log against" in each for each in replay.warnings] == [True]
    done = repo.get(ONE, 40)
    assert (done.code, done.document["log_check"]["backup"]) == (8, None)
    assert [each.level for each in repo.notices] == [Level.LEFT_OUT]
    repo.add_finding("later", FindingKind.LOG)
    assert "`one`" in repo.gaps(40)


@pytest.mark.parametrize("by_verify", [False, True])
def test_a_recorded_pass_holds_until_the_log_changes(repo, by_verify):
    repo.log.flush()
    repo.write(ONE, 1, 30)
    repo.backup("later", 60, {ONE: {1: 30, 2: 2}, TWO: OLD})
    if by_verify:
        assert bkctl("verify", "later", *repo.source, "--jobs", 1).code == 0
    else:
        repo.read(40)
    repo.corrupt("later")
    replay = repo.read(50)
    assert (replay.gaps, replay.warnings, replay.cross_check) == ((), (), CrossCheck("later"))
    repo.write(TWO, 1, 45)
    assert repo.read(50).cross_check == CrossCheck(unchecked_after=10)


def test_a_recorded_difference_is_honored_and_removed_with_its_backup(repo):
    repo.backup("later", 60, {ONE: {1: 2}, TWO: OLD})
    assert bkctl("verify", "later", *repo.source, "--jobs", 1).code == 5
    repo.corrupt("later")
    (reason,) = repo.gaps(40).splitlines()
    assert "`one`" in reason
    (record,) = repo.records
    assert b"one" not in record.read_bytes()
    shutil.rmtree(repo.path / "later")
    CheckRecords(LocalStorage(repo.path)).remove_obsolete({"base"})
    assert repo.records == []


def test_times_from_the_later_backup_on_stay_readable_after_a_finding(repo):
    repo.log.put(ENTRY, b"0", 64, 65)
    repo.write(ONE, 1, 70)
    repo.backup("later", 60, {ONE: {1: 2}, TWO: OLD})
    assert bkctl("verify", "later", *repo.source, "--jobs", 1).code == 5
    assert bkctl("get", row_key(ONE, 1).hex(), *repo.source, "--at", 80).code == 0
    log = open_log(LocalStorage(repo.log.finish(100)))
    with log_history(LocalStorage(repo.path), log, 60, 80) as history:
        assert history.unobserved(ONE) == ""


def test_a_reader_that_cannot_record_does_not_warn(repo, monkeypatch):
    def refuse(*arguments, **options):
        raise DeniedError("read-only")

    monkeypatch.setattr(CheckRecords, "write", refuse)
    repo.backup("later", 60, {ONE: OLD, TWO: OLD})
    replay = repo.read(40)
    assert (replay.warnings, replay.cross_check) == ((), CrossCheck("later"))


def test_a_read_of_one_row_of_a_large_table_compares_only_that_row(repo, monkeypatch):
    monkeypatch.setattr(later_backups, "_MOST_UNREAD_BYTES", 0)
    repo.backup("later", 60, {ONE: {1: 2}, TWO: OLD})
    for handle, differs in ((1, False), (2, True)):
        keys = KeyRange(row_key(ONE, handle), row_key(ONE, handle) + b"\0")
        assert bool(repo.read(40, keys=KeySet((keys,))).gaps) == differs
        log = open_log(LocalStorage(repo.log.finish(100)))
        with log_history(LocalStorage(repo.path), log, 20, 40) as history:
            history.expect([keys])
            assert is_refused(history, ONE) == differs


def test_a_large_table_that_an_undo_does_not_read_is_checked_only_by_a_record(repo, monkeypatch):
    repo.backup("later", 60, {ONE: {1: 2}, TWO: dict.fromkeys(range(1, 500), 2)})
    smallest = max(each.stat().st_size for each in (repo.path / "base").rglob("*.sst"))
    monkeypatch.setattr(later_backups, "_MOST_UNREAD_BYTES", smallest)

    def refused(*read: int) -> list[bool]:
        log = open_log(LocalStorage(repo.log.finish(100)))
        with log_history(LocalStorage(repo.path), log, 20, 40) as history:
            for part in map(TablePart, read):
                history.expect([KeyRange(part.prefix, part.end)])
            return [is_refused(history, each) for each in (ONE, TWO)]

    assert [refused(), refused(TWO), refused()] == [[True, False], [True, True], [True, True]]


def test_an_undo_doubts_a_large_table_until_it_has_been_compared(repo, monkeypatch):
    repo.backup("later", 60, {ONE: OLD, TWO: OLD})
    monkeypatch.setattr(later_backups, "_MOST_UNREAD_BYTES", 0)

    def exit_code(table_id: int, use: Use) -> int:
        log, verdict = open_log(LocalStorage(repo.log.finish(100))), Verdict(use=use)
        with log_history(LocalStorage(repo.path), log, 20, 40, verdict=verdict) as history:
            assert history.unobserved(table_id) == ""
        return verdict.exit_code()

    assert [exit_code(each, Use.DELIVER) for each in (TWO, INDEXED)] == [8, 0]
    with pytest.raises(UsageError, match="may lack a part of the transaction"):
        exit_code(TWO, Use.OVERWRITE)
    assert bkctl("verify", *repo.source).code == 0
    assert exit_code(TWO, Use.OVERWRITE) == 0


def empty_table_one(repo: Repository, other: dict[int, int], **more) -> None:
    """Delete all rows of ONE at 50, and take a backup in which TWO has the rows `other`."""
    repo.log.flush()
    for handle in OLD:
        repo.log.delete(row_key(ONE, handle), 49, 50)
    repo.backup("later", 60, {TWO: other}, **more)


@pytest.mark.usefixtures("one_process")
class TestAccident:
    def test_a_backup_proves_only_the_rows_that_were_not_written_again(self, repo):
        empty_table_one(repo, OLD)
        done = repo.get(ONE, 40)
        check = done.document["log_check"]
        assert (done.code, check["backup"], check["partly"]) == (0, None, "later")
        assert int(check["unchecked_after_ts"]) == 10
        assert "warning" not in done.stderr
        assert "later confirms only the rows that were not written again" in done.stderr
        assert repo.get(TWO, 40).document["log_check"]["backup"] == "later"
        assert repo.read(50).cross_check == CrossCheck("later")

    @pytest.mark.thorough
    @pytest.mark.parametrize("is_verified", [False, True])
    @pytest.mark.parametrize(
        ("other", "more"),
        [
            pytest.param({1: 2, 2: 30}, {}, id="commit"),
            pytest.param({1: 2, 2: 45}, {}, id="commit after the read"),
            pytest.param({1: 2}, {}, id="delete"),
            pytest.param(OLD, {"entry_ts": 30}, id="index entry"),
            pytest.param(OLD, {"names": NAMES | {TWO: "renamed"}}, id="DDL"),
        ],
    )
    def test_a_loss_in_another_table_is_a_suspicion(self, repo, other, more, is_verified):
        empty_table_one(repo, other, **more)
        if is_verified:
            assert bkctl("verify", *repo.source).code == 5
        done = repo.get(ONE, 40)
        assert (done.code, SPREAD in done.stderr) == (8, True)
        assert "confirms" not in done.stderr
        assert done.document["log_check"]["backup"] is None

    def test_an_undo_refuses_to_apply_such_a_table(self, repo):
        empty_table_one(repo, {1: 2, 2: 30})
        log, verdict = open_log(LocalStorage(repo.log.finish(100))), Verdict(use=Use.OVERWRITE)
        with log_history(LocalStorage(repo.path), log, 40, None, verdict=verdict) as history:
            history.expect([KeyRange(TablePart(ONE).prefix, TablePart(ONE).end)])
            with pytest.raises(UsageError, match=SPREAD):
                history.unobserved(ONE)

    @pytest.mark.parametrize(("lost_ts", "code"), [(30, 0), (45, 8)])
    def test_an_unwritten_table_is_proven_unless_the_loss_follows(self, repo, lost_ts, code):
        repo.backup("later", 60, {ONE: OLD, TWO: {1: 2, 2: lost_ts}})
        done = repo.get(ONE, 40)
        assert (done.code, done.document["log_check"]["backup"]) == (
            code,
            None if code else "later",
        )

    @pytest.mark.parametrize("ts", [4, 30], ids=["back-dated", "recorded"])
    def test_an_import_into_another_table_is_no_loss(self, repo, ts):
        if ts > 10:
            record = IngestRecord(ts, (TWO,))
            repo.log.put(record.key, record.value, 31, 32)
        empty_table_one(repo, OLD | {3: ts})
        done = repo.get(ONE, 40)
        assert (done.code, "warning" in done.stderr) == (0, False)

    def test_a_large_table_shows_a_loss_only_by_a_record(self, repo, monkeypatch):
        monkeypatch.setattr(later_backups, "_MOST_UNREAD_BYTES", 0)
        empty_table_one(repo, {})  # It is large only in the base.
        done = repo.get(ONE, 40)
        assert (done.code, done.document["log_check"]["backup"]) == (0, None)
        assert bkctl("verify", *repo.source).code == 5
        assert repo.get(ONE, 40).code == 8

    def test_an_accident_clears_no_sign_of_lost_records(self, repo):
        for ts, version in ((20, b"7"), (30, b"9")):
            repo.log.put(string_key(b"SchemaVersionKey"), version, ts - 1, ts)
        empty_table_one(repo, OLD)
        done = repo.get(ONE, 40)
        assert (done.code, "schema version goes from 7 to 9" in done.stderr) == (8, True)
        assert repo.get(TWO, 40).code == 0

    def test_the_next_backup_stands_in_for_a_corrupt_one(self, repo):
        for name, ts in (("later", 60), ("next", 80)):
            repo.backup(name, ts, INTACT)
        repo.corrupt("later")
        done = repo.get(ONE, 40)
        assert (done.code, done.document["log_check"]["backup"]) == (0, "next")


def test_a_recorded_gap_is_found_from_the_directory_of_the_base(repo):
    repo.backup("later", 60, {ONE: {1: 2, 2: 30}, TWO: OLD})
    assert bkctl("verify", *repo.source).code == 5
    repo.path /= "base"
    for name in (None, "base", "latest"):
        (gap,) = repo.read(40, name).gaps
        assert (row_key(ONE, 1) in gap.keys, row_key(TWO, 1) in gap.keys) == (True, False)
    assert repo.gaps(29) == ""
    log, spec = open_log(LocalStorage(repo.log.finish(100))), StorageSpec("local", str(repo.path))
    with log_history(LocalStorage(repo.path), log, 20, 40, repository=spec) as history:
        history.expect([KeyRange(TablePart(ONE).prefix, TablePart(ONE).end)])
        assert [is_refused(history, each) for each in (ONE, TWO)] == [True, False]


def test_a_parent_without_records_is_no_repository(repo):
    repo.backup("later", 60, {ONE: OLD, TWO: OLD})
    parent, repo.path = repo.path, repo.path / "base"
    assert repo.read(40).cross_check.backup != "later"
    assert not (parent / ".bkctl-checks").exists()


def test_workers_compare_a_large_read(repo, monkeypatch):
    monkeypatch.setattr(comparison, "_LEAST_BYTES", 1)
    monkeypatch.setattr("bkctl.pitr.replay.comparing.backup_pair.sides_of", None)
    repo.write(ONE, 1, 20)
    repo.backup("later", 60, {ONE: {1: 20, 2: 2}, TWO: {1: 2, 2: 30}})
    (gap,) = repo.read(40, jobs=2).gaps
    assert "`two`" in gap.reason


def test_a_restore_that_allows_a_difference_ends_with_8(repo, tmp_path):
    repo.backup("later", 60, {ONE: {1: 2}, TWO: OLD})
    command = "restore", *repo.source, "--at", 40, "--to", tmp_path / "out"
    assert [bkctl(*command, *more).code for more in ((), ("--allow-gaps",))] == [2, 8]
    assert bkctl("get", row_key(ONE, 2).hex(), *repo.source, "--at", 40).code != 0
    assert bkctl("scan", *repo.source, "--at", 40).code != 0
