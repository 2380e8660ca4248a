"""Compare a real log with later backups and with its store: no false alarm, and no miss."""

from __future__ import annotations

import json
import random
import shutil
from collections import defaultdict
from pathlib import Path

import pytest
import zstandard

from bkctl.codec.tso import compose
from bkctl.pitr.log.backup import open_log
from bkctl.pitr.replay.backup import Indexes, ReplayRequest, replaying, select_keys
from bkctl.repository.read.chain_reader import BackupChoice, open_chain
from bkctl.storage.local import LocalStorage
from bkctl.storage.url import StorageSpec
from bkctl.tidb.tablecodec import part_of
from bkctl.verdict.kinds import Level
from examples.real_cluster import extract
from tests.support.br import log_faults
from tests.support.br.log_writer import LogWriter
from tests.support.br.table_backups import row_key
from tests.support.console import bkctl
from tests.support.inline_execution import inline
from tests.support.oracles import require_shared
from tests.support.pitr.scenes import allowing_gaps
from tests.support.real_stores import real_backups, require_real, truth
from tests.support.soak import IS_SOAK, rounds
from tests.support.ssh_hosts import SshHosts

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]

FAULTS = log_faults.remove_flush, log_faults.remove_record, log_faults.change_value


def take(source: Path, folder: Path) -> Path:
    shutil.copytree(source, folder, copy_function=shutil.copyfile)
    for each in (folder, *folder.rglob("*")):
        each.chmod(0o700)
    return folder


class Real:
    """The real stores and their log, and a repository with br's backup and bkctl's of the end."""

    def __init__(self, folder: Path, stores: Path, backups: Path, moments: dict[str, int]) -> None:
        self.log, self.full, self.moments = backups / "log", backups / "full", moments
        self.stores, self.repo = folder / "stores", folder / "repo"
        extract(stores / "stores.tar.zst", self.stores)
        take(self.full, self.repo / "br")
        with inline():
            self.back_up(self.repo, "end")
            self.back_up(folder / "own", "full")
        self.own = folder / "own"
        take(self.repo / "end", self.own / "end")
        self.base = dict(open_chain(LocalStorage(self.own), "full").pairs(b"", b""))
        self.tables = open_chain(LocalStorage(self.own), "end").tables()

    def back_up(self, repo: Path, label: str, *options: object) -> None:
        source = "--db", self.stores, "--region-map", "store", "--end-ts", self.moments[label]
        outcome = bkctl("backup", *source, "--storage", repo, "--name", label, *options)
        assert outcome.code == 0, outcome.stderr


@pytest.fixture(scope="module")
def real(tmp_path_factory: pytest.TempPathFactory) -> Real:
    moments = truth("shop")["moments"]
    del moments["killed"]  # The log ends before it.
    return Real(tmp_path_factory.mktemp("shop"), require_real("shop"), real_backups(), moments)


@pytest.fixture(scope="module")
def pitr(tmp_path_factory: pytest.TempPathFactory) -> Real:
    """A cluster with one store, whose log covers all of its writes."""
    shared = require_shared() / "pitr"
    with zstandard.open(shared / "truth.json.zst") as file:
        moments = {each["label"]: each["ts"] for each in json.load(file)["moments"]}
    return Real(tmp_path_factory.mktemp("pitr"), shared, shared, moments)


def compare(repo: Path, log: Path, *options: object) -> tuple[int, list[dict]]:
    outcome = bkctl("verify", "--storage", repo, "--log", log, "--json", *options)
    return outcome.code, outcome.document[-1].get("log_comparisons", [])


def test_an_intact_log_equals_the_later_backup_and_the_store(real: Real) -> None:
    code, (backup, store) = compare(real.repo, real.log, "--against", real.stores)
    assert code == 0
    assert [(e["base"], e["later"]) for e in (backup, store)] == [("br", "end"), ("end", None)]
    assert backup["handled"] == {
        "dropped_table": ["shop.queue", "crm.gone"],
        "rebuilt_index": ["by_balance of shop.customers"],
    }
    assert (backup["undecided_keys"], store["undecided_keys"]) == (0, 0)
    assert 0 < backup["read_keys"] <= store["read_keys"]


@pytest.mark.parametrize("options", [("--incremental",), ()] if IS_SOAK else [("--incremental",)])
def test_no_false_alarm_at_any_moment(real: Real, tmp_path: Path, options: tuple[str]) -> None:
    labels = list(real.moments) if IS_SOAK else ["full", "after_split_and_index"]
    for number, label in enumerate(labels):
        real.back_up(tmp_path, label, *(options if number else ()))
    code, found = compare(tmp_path, real.log, "--all")
    assert code == 0, found
    assert {e["later"]: e["base"] for e in found} == dict(zip(labels[1:], labels, strict=False))
    assert all(each["complete"] and not each["undecided_keys"] for each in found)
    for label in labels[2:]:
        pair = take(real.repo / "br", tmp_path / f".{label}" / "br").parent
        real.back_up(pair, label)
        code, (each,) = compare(pair, real.log)
        assert (code, each["undecided_keys"]) == (0, 0), each


@pytest.mark.parametrize("base", ["br", "full"])
def test_a_read_finds_no_difference_from_an_intact_log(real: Real, tmp_path: Path, base) -> None:
    repo = take(real.repo if base == "br" else real.own, tmp_path / "repo")
    shutil.rmtree(repo / ".bkctl-checks", ignore_errors=True)
    if base == "full":
        take(repo / "full", tmp_path / "chain/full")
        real.back_up(tmp_path / "chain", "after_split_and_index", "--incremental")
        take(tmp_path / "chain/after_split_and_index", repo / "after_split_and_index")
    at = real.moments["end"] - compose(5000)  # before the recovery point of that backup
    choice = BackupChoice(StorageSpec("local", str(repo)), base, at, gate=allowing_gaps())
    request = ReplayRequest(choice, select_keys(None))
    for _ in ("compared", "recorded"):
        with replaying(request, open_log(LocalStorage(real.log))) as replay:
            assert [gap.reason for gap in replay.gaps if "later backup" in gap.reason] == []
            # The log lacks an ingested index, which is neither proven nor a sign of a loss.
            assert (replay.warnings, replay.cross_check.backup) == ((), "")
            assert {each.level for each in choice.gate.verdict.notices} == {Level.WRONG}
    rows = ReplayRequest(choice, select_keys(None), Indexes.IGNORE)
    with replaying(rows, open_log(LocalStorage(real.log))) as replay:
        assert "end" in (replay.cross_check.backup, replay.cross_check.partly)


def test_a_br_backup_is_checked_with_its_definitions(real: Real, tmp_path: Path) -> None:
    repo = take(real.repo / "br", tmp_path / "repo/br").parent
    real.back_up(repo, "log_start")
    code, (found,) = compare(repo, real.log, "br")
    assert (code, found["base"], found["later"]) == (0, "log_start", "br")
    log = take(real.log, tmp_path / "log")
    shutil.rmtree(log / "v1/backupmeta")
    for each in list(log.rglob("*.log")):
        each.unlink()
    code, (found,) = compare(repo, log)
    assert code == 5
    assert any(each["table"].startswith("shop.") for each in found["findings"])


def test_a_filtered_task_is_the_cause(real: Real, tmp_path: Path) -> None:
    tables = real.tables
    log = take(real.log, tmp_path / "log")
    log_faults.keep_rows_of(log, next(e.id for e in tables if e.full_name == "shop.customers"))
    code, (found,) = compare(real.repo, log)
    causes = {e["table"]: e["cause"] for e in found["findings"] if e["table"].startswith("shop.")}
    assert (code, set(causes.values()), "shop.customers" in causes) == (5, {"filter"}, False)


def test_stores_that_are_older_than_the_log(pitr: Real, tmp_path: Path) -> None:
    """The files of a copy are newer than its last commit, at which it must be compared."""
    tables = pitr.tables
    table_id = next(each.id for each in tables if each.full_name == "bazaar.members")
    late = pitr.moments["end"] + compose(3_600_000)
    writer = LogWriter(tmp_path / "more", late)
    writer.put(row_key(table_id, 10**9), b"late", late, late + 1)
    log = take(pitr.log, tmp_path / "log")
    shutil.copytree(writer.finish(late + 2) / "v1", log / "v1", dirs_exist_ok=True)
    store = take(pitr.stores, tmp_path / "store")
    code, (found,) = compare(pitr.full, log, "--against", store)
    assert (code, found["complete"]) == (0, True)
    assert pitr.moments["after_delete"] < found["end_ts"] < late


@pytest.mark.skipif(not IS_SOAK, reason="starts workers through SSH")
def test_stores_on_their_own_hosts(real: Real, tmp_path: Path) -> None:
    log = take(real.log, tmp_path / "log")
    log_faults.remove_flush(log, random.Random(0))
    source = "--storage", real.full, "--log", log, "--json", "--against"
    local = bkctl("verify", *source, real.stores)
    with SshHosts(tmp_path / "home") as hosts:
        hosts.add(sorted(real.stores.iterdir()))
        env = {"HOME": str(hosts.home), "TIUP_HOME": "", "SSH_AUTH_SOCK": ""}
        remote = bkctl("verify", *source, "--topology", "prod", "--ssh-accept-new", env=env)
    assert remote.code == local.code == 5, remote.stdout
    assert remote.document[-1]["log_comparisons"] == local.document[-1]["log_comparisons"]


@pytest.mark.parametrize("seed", range(rounds(3, 150)))
def test_each_fault_is_found_with_its_rows(pitr: Real, tmp_path: Path, seed: int) -> None:
    rng, log = random.Random(seed), take(pitr.log, tmp_path / "log")
    FAULTS[seed % 3](log, rng)
    side = rng.choice(["br", "own", "store"]) if IS_SOAK else ["br", "own", "store"][seed]
    repo = {"br": pitr.repo, "own": pitr.own, "store": pitr.full}[side]
    code, (found,) = compare(repo, log, *(("--against", pitr.stores) if side == "store" else ()))

    times = pitr.moments["full"], found["end_ts"]
    true, given = (pitr.base | log_faults.changes(each, *times) for each in (pitr.log, log))
    tables = pitr.tables
    names = {i: name for table in tables for i, name in table.physical_names.items()}
    indexes = {(i, e.id): e.name for t in tables for i in t.physical_ids for e in t.indexes}
    wrong = defaultdict(list)
    for key in sorted(key for key in {*true, *given} if true.get(key) != given.get(key)):
        if (part := part_of(key)) is None:
            wrong["meta"].append(key.hex().upper())
        elif part.table_id in names:
            index = part.index_id and indexes.get((part.table_id, part.index_id), "dropped")
            if index not in ("dropped", "by_money"):
                wrong[names[part.table_id], index].append(key.hex().upper())

    # A key that the later backup lacks may have been committed after its recovery point.
    assert all(not each["missing"] for each in found["undecided"])
    reported = defaultdict(list)
    for each in (*found["findings"], *found["undecided"]):
        is_meta = each["subject"] in ("schema", "meta_keys")
        reported["meta" if is_meta else (each["table"], each["index"])].append(each)
    assert code == 5 or not found["findings"]
    # Without the DDL that added it, a restore would not rebuild the index.
    if "meta" in wrong:
        reported.pop(("bazaar.members", "by_money"), None)
    assert reported.keys() == wrong.keys()
    for place, keys in wrong.items():
        own = reported[place]
        assert sum(e["missing"] + e["extra"] + e["wrong_value"] for e in own) == len(keys)
        assert {keys[0]} <= {e["key"] for each in own for e in each["examples"]} <= set(keys)
    assert side != "store" or not found["undecided"]
