"""Compare small logs with later backups, in each way to ask for it."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest

from bkctl.keys import KeyRange
from bkctl.repository.read.chain_reader import open_chain
from bkctl.storage.local import LocalStorage
from bkctl.tidb.tablecodec import TablePart, string_key
from examples.make_store import END_TS, MID_TS
from tests.support.br import log_migrations
from tests.support.br.archives import BrArchive, schema
from tests.support.br.log_writer import LogWriter
from tests.support.br.table_backups import row_key, table_info
from tests.support.console import bkctl
from tests.support.handmade_backups import put
from tests.support.stored_report import sealed

pytestmark = pytest.mark.usefixtures("one_process")

BASE = {1: (50, b"a"), 2: (50, b"b"), 3: (50, b"c")}
LATER = {1: (50, b"a"), 2: (120, b"B"), 4: (140, b"d")}


def backup(folder: Path, end_ts: int, rows: dict, table: str = "orders") -> None:
    archive, part = BrArchive(folder, end_version=end_ts), TablePart(5)
    archive.meta.schemas.append(schema("shop", table, 5))
    records = [put(row_key(5, handle), ts, value) for handle, (ts, value) in rows.items()]
    archive.add("write", records, (part.prefix, part.end))
    archive.publish()


def log_of(folder: Path, *, lacks: tuple[int, ...] = (), end_ts: int = 250, **more) -> Path:
    log = LogWriter(folder, 90, **more)
    for handle, ts, value in ((2, 120, b"B"), (3, 130, None), (4, 140, b"d"), (4, 210, b"late")):
        if handle not in lacks and value:
            log.put(row_key(5, handle), value, ts - 1, ts)
        elif handle not in lacks:
            log.delete(row_key(5, handle), ts - 1, ts)
    return log.finish(end_ts)


@pytest.fixture
def repo(tmp_path: Path) -> Path:
    backup(tmp_path / "repo/base", 100, BASE)
    backup(tmp_path / "repo/later", 200, LATER)
    return tmp_path / "repo"


def verify(repo: Path, *options: object) -> tuple[int, dict]:
    outcome = bkctl("verify", "--storage", repo, "--json", *options)
    document = outcome.document
    return outcome.code, document[-1] if isinstance(document, list) else document


def test_each_kind_of_difference_is_named(repo: Path, tmp_path: Path) -> None:
    log, metrics = log_of(tmp_path / "log", lacks=(2, 3, 4)), tmp_path / "metrics"
    outcome = bkctl("verify", "--storage", repo, "--log", log, "--metrics-file", metrics)
    assert outcome.code == 5
    for line in (
        "backup base plus the log differs from backup later",
        "rows of table shop.orders: 1 missing, 1 not deleted, 1 with a wrong value",
        "shop.orders_r2: with a wrong value",
        "shop.orders_r3: not deleted",
        "shop.orders_r4: missing",
        "for later times, restore from later",
    ):
        assert line in outcome.stdout
    assert "can be restored" not in outcome.stdout
    assert 'bkctl_verify_last_run_findings{kind="log"} 3' in metrics.read_text()
    for options in (("--redact",), ("--redact", "--json")):
        redacted = bkctl("verify", "--storage", repo, "--log", log, *options)
        assert (redacted.code, "orders" in redacted.stdout) == (5, False)


@pytest.mark.parametrize("lacks", [(), (3,)])
@pytest.mark.parametrize("words", [("log",), ("later", "log"), ("--all",), ("--log", "{}/log")])
def test_a_log_in_the_repository(repo: Path, words: tuple[str], lacks: tuple[int]) -> None:
    log_of(repo / "log", lacks=lacks)
    code, found = verify(repo, *(each.format(repo) for each in words))
    (compared,) = found["log_comparisons"]
    assert (code, compared["base"], compared["later"]) == (5 * len(lacks), "base", "later")


def test_a_backup_after_the_checkpoint_is_passed_over(repo: Path, tmp_path: Path) -> None:
    backup(repo / "newest", 300, BASE)
    log = log_of(tmp_path / "log")
    code, found = verify(repo, "--log", log)
    assert (code, found["log_comparisons"][0]["later"]) == (0, "later")
    assert "does not reach backup newest" in found["notices"][-1]
    for name in ("newest", "base"):
        code, found = verify(repo, name, "--log", log)
        assert (code, "log_comparisons" in found) == (0, False)
        assert f"not compared with backup {name}" in found["not_compared"][-1]


def test_a_short_log_or_a_missing_key_skips_the_comparison_without_a_finding(
    repo: Path, tmp_path: Path
) -> None:
    code, found = verify(repo, "--log", log_of(tmp_path / "short", lacks=(2,), end_ts=150))
    assert (code, "spans no two backups" in found["not_compared"][-1]) == (0, True)
    log = log_of(tmp_path / "secret", lacks=(2,), key=bytes(32))
    code, found = verify(repo, "--log", log)
    assert (code, "--log.crypter.key-file" in found["not_compared"][-1]) == (8, True)
    key = "--log.crypter.key", bytes(32).hex()
    assert verify(repo, "--log", log, *key)[0] == 5
    for cheap in (("--level", "size"), ("--subset", "1/2")):
        assert verify(repo, "--log", log, *key, *cheap)[0] == 0


def test_a_comparison_without_its_key_is_no_pass_until_it_is_made(repo: Path, tmp_path: Path):
    source = "--storage", repo, "--log", log_of(tmp_path / "log", key=bytes(32))
    key, warning = ("--log.crypter.key", bytes(32).hex()), "did not finish comparing the log"
    skipped = bkctl("verify", *source, "--warnings-only")
    assert (skipped.code, "--log.crypter.key-file" in skipped.stderr) == (8, True)
    assert "can be restored" not in skipped.stdout
    assert warning in bkctl("status", *source, "--warnings-only").stderr
    log = bkctl("status", *source, "--json").document["log"]
    assert (log["verified"], log["compared"]["extent"]) == (None, "incomplete")
    assert bkctl("verify", *source, "--level", "size").code == 0
    assert warning in bkctl("status", *source).stderr
    assert bkctl("verify", *source, *key).code == 0
    status = bkctl("status", *source, "--json")
    assert warning not in status.stderr
    assert status.document["log"]["compared"]["extent"] == "complete"


def test_a_search_for_signs_without_the_key_is_no_pass_and_clears_none(tmp_path: Path) -> None:
    backup(tmp_path / "repo/base", 100, BASE)
    log = LogWriter(tmp_path / "log", 90, key=bytes(32))
    for ts, version in ((120, b"7"), (140, b"9")):
        log.put(string_key(b"SchemaVersionKey"), version, ts - 1, ts)
    alone = "--log", log.finish(250)
    source = "--storage", tmp_path / "repo", *alone
    hashed = bkctl("verify", *alone, "--warnings-only")
    assert (hashed.code, "not searched for signs" in hashed.stderr) == (0, True)
    assert "can be restored" not in bkctl("verify", *alone).stdout
    assert bkctl("verify", *source, "--log.crypter.key", bytes(32).hex()).code == 5
    assert bkctl("verify", *source).code == 8
    status = bkctl("status", *source, "--json").document["log"]
    assert (status["status"], status["verified"]) == ("damaged", None)


def test_a_configured_repository_is_compared_with_the_log(repo: Path, tmp_path: Path) -> None:
    words = "verify", "--log", log_of(tmp_path / "log", lacks=(2,)), "--json"
    env = {"BKCTL_STORAGE": str(repo)}
    outcome = bkctl(*words, env=env)
    assert (outcome.code, outcome.document["status"]) == (5, "differs")
    assert bkctl(*words, "--ignore-setting", "storage", env=env).code == 0


def test_a_backup_that_a_run_has_passed_over_is_compared_once(repo: Path, tmp_path: Path) -> None:
    log = log_of(tmp_path / "log")
    assert verify(repo, "--log", log)[0] == 0
    for name, end_ts in (("missed", 230), ("newest", 240)):
        backup(repo / name, end_ts, LATER | {4: (210, b"late"), 5: (220, b"lost")})
    for expected in ((5, ["newest", "missed"]), (0, ["newest"])):
        code, found = verify(repo, "--log", log)
        assert (code, [each["later"] for each in found["log_comparisons"]]) == expected


def test_status_warns_of_an_overdue_comparison(repo: Path, tmp_path: Path, monkeypatch) -> None:
    source, now = ("--storage", repo, "--log", log_of(tmp_path / "log")), time.time()

    def is_overdue(name: str, hours: int = 0) -> bool:
        with monkeypatch.context() as patch:
            patch.setattr(time, "time", lambda: now + hours * 3600)
            said = bkctl("status", *source, "--warnings-only").stderr
        return f"has not been compared with backup {name}" in said

    assert is_overdue("later")
    assert bkctl("verify", *source, "--subset", "1/1").code == 0
    assert is_overdue("later")
    assert bkctl("verify", *source).code == 0
    backup(repo / "beyond", 300, LATER)
    assert not is_overdue("", 200)
    assert bkctl("status", *source, "--json").document["log"]["compared"]["end_ts"] == 200
    backup(repo / "next", 205, LATER)
    assert [is_overdue("next", hours) for hours in (30, 50)] == [False, True]
    assert bkctl("verify", *source).code == 0
    assert not is_overdue("", 50)


def test_a_log_without_two_backups_warns(repo: Path, tmp_path: Path) -> None:
    source = "--storage", repo, "--log", log_of(tmp_path / "log", end_ts=150)
    outcome = bkctl("verify", *source, "--warnings-only")
    assert (outcome.code, "spans no two backups" in outcome.stderr) == (0, True)
    assert "compared    no: it lacked the backups" in bkctl("status", *source).stdout


@pytest.mark.parametrize("has_earlier", [False, True])
def test_no_comparison_is_due_after_the_logs_first_backup(tmp_path: Path, has_earlier) -> None:
    if has_earlier:
        backup(tmp_path / "repo/before-the-log", 60, BASE)
    backup(tmp_path / "repo/base", 100, BASE)
    outcome = bkctl("verify", "--storage", tmp_path / "repo", "--log", log_of(tmp_path / "log"))
    assert (outcome.code, "spans no two" in outcome.stderr) == (0, True)
    assert "warning: the log was not compared" not in outcome.stderr
    assert "the files are valid, but the log was not compared" in outcome.stdout


def test_the_rows_of_a_missing_file_are_named(repo: Path, tmp_path: Path) -> None:
    log = log_of(tmp_path / "log")
    next(log.rglob("*.log")).unlink()
    code, found = verify(repo, "--log", log)
    assert (code, found["status"], found["log_comparisons"][0]["differing_keys"]) == (
        5,
        "damaged",
        3,
    )


def test_a_restore_into_the_table_is_the_cause(repo: Path, tmp_path: Path) -> None:
    log_migrations.restore(log := log_of(tmp_path / "log", lacks=(4,)), 135, 145, [5])
    code, found = verify(repo, "--log", log)
    assert (code, found["log_comparisons"][0]["findings"][0]["cause"]) == (5, "import")


@pytest.mark.parametrize("is_logged", [False, True])
def test_definitions_are_compared_with_those_of_br(tmp_path: Path, is_logged: bool) -> None:
    backup(tmp_path / "repo/base", 100, BASE)
    backup(tmp_path / "repo/later", 200, BASE, "renamed")
    log = LogWriter(tmp_path / "log", 90)
    if is_logged:
        log.meta(b"DB:2", b"Table:5", table_info("renamed", 5), 150)
    code, found = verify(tmp_path / "repo", "--log", log.finish(200))
    findings = [(e["subject"], e["table"]) for e in found["log_comparisons"][0]["findings"]]
    assert (code, findings) == ((0, []) if is_logged else (5, [("schema", "shop.renamed")]))


def log_of_chain(chain: Path, folder: Path, skipped: int = 0) -> LogWriter:
    """Return a log backup of the changes in the backup `incr`, without the first `skipped`."""
    reader, log = open_chain(LocalStorage(chain), "incr"), LogWriter(folder, MID_TS)
    for key, value in list(reader.versions_after(0, KeyRange(b"", b"")))[skipped:]:
        if value is None:
            log.delete(key, MID_TS, MID_TS + 1)
        else:
            log.put(key, value, MID_TS, MID_TS + 1)
    return log


def test_an_incremental_backup_is_compared_with_its_chain(own_chain: Path, tmp_path: Path) -> None:
    for skipped in (0, 2):
        log = log_of_chain(own_chain, tmp_path / f"log{skipped}", skipped).finish(END_TS)
        code, found = verify(own_chain, "--log", log)
        (compared,) = found["log_comparisons"]
        assert (code, compared["differing_keys"]) == (5 if skipped else 0, skipped)
        assert bool(compared["read_keys"]) == bool(skipped)


def test_commits_after_the_recovery_point_are_undecided(own_chain: Path, tmp_path: Path) -> None:
    log = log_of_chain(own_chain, tmp_path / "log")
    log.put(row_key(100, 10**9), b"in flight", END_TS - 6, END_TS - 5)
    path, folder = own_chain / "incr/report.json", log.finish(END_TS)
    report = json.loads(path.read_text())
    for through, expected in ((END_TS - 5, (5, 0)), (END_TS - 6, (0, 1))):
        report["covered"] = [each | {"through": through} for each in report["covered"]]
        path.write_text(sealed(report))
        code, found = verify(own_chain, "--log", folder)
        assert (code, found["log_comparisons"][0]["undecided_keys"]) == expected


def test_a_backup_without_a_recovery_point_decides_nothing(own_chain: Path, tmp_path: Path) -> None:
    log = log_of_chain(own_chain, tmp_path / "log")
    log.put(row_key(100, 10**9), b"its delete is lost", MID_TS, MID_TS + 1)
    path = own_chain / "incr/report.json"
    report = json.loads(path.read_text())
    report["covered"] = [each | {"through": 0} for each in report["covered"]]
    path.write_text(sealed(report))
    code, found = verify(own_chain, "--log", log.finish(END_TS))
    assert (code, "that is undecided" in found["not_compared"][-1]) == (8, True)


def test_a_table_that_the_base_lacks_causes_a_warning(tmp_path: Path) -> None:
    for name, end_ts, tables in (
        ("base", 100, {5: "orders"}),
        ("later", 200, {3: "a", 5: "orders"}),
    ):
        archive = BrArchive(tmp_path / "repo" / name, end_version=end_ts)
        for number, table in tables.items():
            archive.meta.schemas.append(schema("shop", table, number))
            part = TablePart(number)
            archive.add("write", [put(row_key(number, 1), 50, b"a")], (part.prefix, part.end))
        archive.publish()
    log = LogWriter(tmp_path / "log", 90)
    log.put(row_key(5, 2), b"late", 209, 210)
    outcome = bkctl("verify", "--storage", tmp_path / "repo", "--log", log.finish(250))
    assert (outcome.code, "(1, such as shop.a)" in outcome.stderr) == (0, True)
    assert "equals the compared part of backup later" in outcome.stdout


@pytest.mark.parametrize("is_in_base", [False, True])
def test_a_table_that_the_filter_of_br_excludes(tmp_path: Path, is_in_base: bool) -> None:
    for name, end_ts in (("base", 100), ("later", 200)):
        archive, part = BrArchive(tmp_path / "repo" / name, end_version=end_ts), TablePart(5)
        system = schema("__TiDB_BR_Temporary_mysql")
        system.db = json.dumps(json.loads(system.db) | {"id": 1}).encode()
        archive.meta.schemas.extend([system, schema("shop", "orders", 5)])
        if is_in_base and name == "base":
            archive.meta.schemas.append(schema("shop", "scratch", 7))
        archive.add("write", [put(row_key(5, 1), 50, b"a")], (part.prefix, part.end))
        archive.publish()
    log = LogWriter(tmp_path / "log", 90)
    log.meta(b"DB:2", b"Table:7", table_info("scratch", 7), 150)
    code, found = verify(tmp_path / "repo", "--log", log.finish(200))
    expected = (5, {}) if is_in_base else (0, {"in_neither_backup": ["shop.scratch"]})
    assert (code, found["log_comparisons"][0]["handled"]) == expected


def test_the_reason_for_refusing_a_base_is_shown(own_chain: Path, tmp_path: Path) -> None:
    log = log_of_chain(own_chain, tmp_path / "log").finish(END_TS)
    path = own_chain / "full/report.json"
    report = json.loads(path.read_text())
    report["covered"] = [each | {"through": MID_TS - 1} for each in report["covered"]]
    path.write_text(sealed(report))
    code, found = verify(own_chain, "--log", log)
    assert (code, "but the log covers only" in found["not_compared"][-1]) == (8, True)


@pytest.mark.parametrize(("lacks", "is_undecided"), [(3, True), (4, False)])
def test_the_later_backup_is_advised_only_with_evidence(repo, tmp_path, lacks, is_undecided):
    said = bkctl(
        "verify", "--storage", repo, "--log", log_of(tmp_path / "log", lacks=(lacks,))
    ).stdout
    assert ("keep both" in said, "restore from later" in said) == (is_undecided, not is_undecided)
    assert bkctl("prune", "--storage", repo, "--keep-last", 1).code == 0
    assert (repo / "base").exists() == is_undecided


def compared_backups(repo: Path, *options: object) -> tuple[int, list[str]]:
    code, found = verify(repo, *options)
    return code, [each["later"] for each in found.get("log_comparisons", ())]


def test_a_comparison_by_name_leaves_the_backups_before_it_due(repo, tmp_path, monkeypatch):
    log = "--log", log_of(tmp_path / "log")
    assert compared_backups(repo, *log) == (0, ["later"])
    for name, end_ts in (("missed", 230), ("newest", 240)):
        backup(repo / name, end_ts, LATER | {4: (210, b"late"), 5: (220, b"lost")})
    assert compared_backups(repo, "newest", *log) == (0, ["newest"])
    with monkeypatch.context() as patch:
        later = time.time() + 50 * 3600
        patch.setattr(time, "time", lambda: later)
        assert "compared with backup missed" in bkctl("status", "--storage", repo, *log).stderr
    assert compared_backups(repo, *log) == (5, ["newest", "missed"])
    assert compared_backups(repo, *log) == (0, ["newest"])


def test_a_comparison_that_lacked_its_key_is_made_up_for(repo: Path, tmp_path: Path) -> None:
    log = "--log", log_of(tmp_path / "log", lacks=(2,), key=bytes(32))
    assert compared_backups(repo, *log)[0] == 8
    backup(repo / "newest", 240, LATER | {4: (210, b"late")})
    key = "--log.crypter.key", bytes(32).hex()
    assert compared_backups(repo, *log, *key) == (5, ["newest", "later"])
