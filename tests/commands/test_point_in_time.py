"""Test `--log` with `--at` in export, get, scan and restore."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from bkctl.codec.tso import format_ts
from bkctl.errors import StorageError
from bkctl.export.sources.from_chain import ChainContents
from bkctl.tidb.tablecodec import string_key
from examples.make_store import END_TS, MID_TS, row_key
from tests.restore.rows import rows_of
from tests.support import real_stores
from tests.support.br.log_writer import LogWriter
from tests.support.console import bkctl
from tests.support.real_stores import real_backups, sql_moments
from tests.support.stored_report import sealed

pytestmark = pytest.mark.thorough

KEY, OTHER, NEW = row_key(100, 10**9), row_key(100, 10**9 + 1), row_key(500, 1)
LONG = b"long" * 100


@pytest.fixture
def log(tmp_path: Path) -> Path:
    writer = LogWriter(tmp_path / "log", MID_TS + 1)
    writer.put(OTHER, b"late", END_TS - 6, END_TS - 5)
    writer.put(KEY, b"first", END_TS + 1, END_TS + 10)
    writer.put(KEY, LONG, END_TS + 11, END_TS + 20)
    writer.lock(KEY, END_TS + 21, END_TS + 22)
    writer.delete(KEY, END_TS + 23, END_TS + 30)
    writer.put(NEW, b"new", END_TS + 23, END_TS + 30)
    return writer.finish(END_TS + 40)


@pytest.mark.parametrize(
    ("after", "value"), [(0, ""), (9, ""), (10, "first"), (25, LONG.decode()), (30, "")]
)
def test_get_reads_exactly_that_time(sample_chain: Path, log: Path, after: int, value: str) -> None:
    source = ("--storage", sample_chain, "--log", log, "--at", END_TS + after)
    outcome = bkctl("get", KEY.hex(), *source, "--value-only")
    assert (outcome.code, outcome.stdout) == (0 if value else 1, value), outcome.stderr


def test_printed_time_is_the_start_of_its_millisecond(sample_chain: Path, log: Path) -> None:
    printed = format_ts(END_TS + 40).partition(",")[0]
    source = ("--storage", sample_chain, "--log", log, "--at", printed)
    outcome = bkctl("get", NEW.hex(), *source, "--value-only")
    assert (outcome.stdout, "start of that millisecond" in outcome.stderr) == ("", True)


def test_restore_and_update(own_chain: Path, log: Path, tmp_path: Path) -> None:
    before = sorted(own_chain.rglob("*"))
    assert bkctl("restore", "--storage", own_chain, "--to", tmp_path / "base").code == 0
    base = rows_of(tmp_path / "base")
    command = ("restore", "--storage", own_chain, "--log", log, "--to", tmp_path / "db", "--update")
    outcome = bkctl(*command, "--at", END_TS + 25, "--json")
    assert outcome.document["backups"] == ["full", "incr", f"log-{END_TS + 25}"]
    assert rows_of(tmp_path / "db") == base | {KEY: LONG}
    assert bkctl(*command, "--json").document["end_ts"] == END_TS + 40
    assert rows_of(tmp_path / "db") == base | {NEW: b"new"}
    # This needs the same files from each replay, as --resume does.
    assert "up to date" in bkctl(*command).stdout
    assert sorted(own_chain.rglob("*")) == before


def test_a_resumed_export_keeps_its_time(
    sample_chain: Path, log: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*arguments: object) -> None:
        raise StorageError("the disk is full")

    command = ("export", "--storage", sample_chain, "--log", log, "--to", tmp_path / "rows")
    with monkeypatch.context() as patch:
        patch.setattr(ChainContents, "run", fail)
        assert bkctl(*command, "--at", END_TS + 25, "--jobs", 1).code == 1
    outcome = bkctl(*command, "--resume", "--jobs", 1, "--json")
    assert outcome.code == 0, outcome.stderr
    assert outcome.document["backups"][-1] == f"log-{END_TS + 25}"


def test_the_log_is_applied_from_the_recovery_point(own_chain: Path, log: Path) -> None:
    command = ("get", OTHER.hex(), "incr", "--storage", own_chain, "--log", log, "--value-only")
    assert bkctl(*command).code == 1
    path = own_chain / "incr" / "report.json"
    report = json.loads(path.read_text())
    for through, code in ((END_TS - 10, 0), (MID_TS, 2)):
        report["covered"] = [each | {"through": through} for each in report["covered"]]
        path.write_text(sealed(report))
        assert bkctl(*command).code == code


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("--at", END_TS + 41), f"it covers {MID_TS + 1} "),
        (("--at", MID_TS), f"to {END_TS + 40} "),
        (("--at", END_TS - 1), "a backup from within that range is needed"),
        (("incr", "--at", END_TS - 1), "which is after"),
    ],
)
def test_a_time_or_base_that_does_not_fit(
    sample_chain: Path, log: Path, words: tuple[object, ...], message: str
) -> None:
    outcome = bkctl("scan", *words, "--storage", sample_chain, "--log", log)
    assert (outcome.code, outcome.stdout) == (2, "")
    assert message in outcome.stderr


def _real_source() -> tuple[object, ...]:
    folder = real_backups()
    return "--storage", folder / "full", "--log", folder / "log"


@pytest.fixture(scope="module")
def truth():
    return real_stores.truth("shop")


def test_a_log_of_another_cluster_is_refused(tmp_path: Path, truth) -> None:
    base_ts = truth["moments"]["full"]
    log = LogWriter(tmp_path / "log", base_ts, cluster_id=7).finish(base_ts + 1)
    outcome = bkctl("scan", *_real_source()[:2], "--log", log)
    assert outcome.code == 2
    assert "is of cluster 7" in outcome.stderr


def test_tables_that_were_created_truncated_or_renamed() -> None:
    _, first, *_, last, _ = sql_moments()
    for name, table in last["tables"].items():
        if first["tables"].get(name, {}).get("table_id") == table["table_id"]:
            continue
        options = ("--at", last["ts"], "--start-key", f"{name}_r", "--json")
        outcome = bkctl("scan", *_real_source(), *options)
        assert outcome.code == 0, outcome.stderr
        assert len(outcome.document["pairs"]) == len(table["rows"])


def test_an_ingested_index_is_refused_by_name(truth, tmp_path: Path) -> None:
    table, index = "shop.customers", "by_balance"
    restore = ("restore", *_real_source(), "--filter", table, "--to", tmp_path / "db", "--dry-run")
    assert bkctl(*restore, "--at", truth["moments"]["after_rename"]).code == 0
    outcome = bkctl(*restore)
    assert outcome.code == 2
    assert f"index `{index}` of table" in outcome.stderr
    assert bkctl(*restore, "--allow-gaps").code == 8
    outcome = bkctl("scan", *_real_source(), "--start-key", table, "--limit", 0)
    assert outcome.code == 3
    assert f"index `{index}` of table" in outcome.stderr
    assert bkctl("scan", *_real_source(), "--start-key", f"{table}_r").code == 0


def test_a_configured_log_is_not_applied(sample_chain: Path, log: Path, tmp_path: Path) -> None:
    (tmp_path / "bkctl.toml").write_text(f'log = "{log}"\n')
    options = ("--storage", sample_chain, "--config", tmp_path / "bkctl.toml")
    assert bkctl("get", NEW.hex(), *options, env={"BKCTL_LOG": str(log)}).code == 1
    assert bkctl("get", NEW.hex(), *options, "--log", log).code == 0


def test_an_export_into_the_log_is_refused(sample_chain: Path, log: Path) -> None:
    outcome = bkctl("export", "--storage", sample_chain, "--log", log, "--to", log / "v1" / "out")
    assert (outcome.code, (log / "v1" / "out").exists()) == (2, False)


def test_transaction_that_began_before_the_base_backup(truth) -> None:
    txn = truth["slow_txn"]
    assert txn < truth["moments"]["full"]
    outcome = bkctl("changes", *_real_source(), "--txn", txn, "--json")
    assert [each["start_ts"] for each in outcome.document["transactions"]] == [str(txn)]


def test_an_earlier_time_has_no_rows_under_the_ids_of_a_later_restore(sample_chain, tmp_path):
    ts = END_TS
    log, counter = LogWriter(tmp_path / "log", MID_TS + 1), string_key(b"NextGlobalID")
    log.put(counter, b"500", ts + 1, ts + 2)
    log.put(counter, b"501", ts + 20, ts + 21)
    for table_id in (500, 501):
        log.put(row_key(table_id, 1), b"row", ts + 3, ts + 4)
    source = "--storage", sample_chain, "--log", log.finish(ts + 40), "--at", ts + 10
    assert [bkctl("get", row_key(each, 1).hex(), *source).code for each in (500, 501)] == [0, 1]
