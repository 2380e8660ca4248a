"""Test chains of backups with --filter against a model of TiDB's tables."""

from __future__ import annotations

import json
import random
import shutil
from pathlib import Path

import pytest

from tests.examples.stores import history_of
from tests.support.backup_schedule import Nights, chain_shows
from tests.support.console import bkctl
from tests.support.soak import rounds
from tests.support.stored_report import sealed
from tests.tidb.made import MadeTidb, index, index_key, name_of, number, partitioned, row_key
from tests.tidb.stores import START_TS

pytestmark = pytest.mark.usefixtures("one_process")

FILTER = ("--filter", "shop.*", "--filter", "!shop.tmp*")
SAME_FILTER = ("--filter", "`SHOP`.*", "--filter", "# nightly", "--filter", "!Shop.TMP*")
SETTINGS_TABLE = 20


def prefix(table_id):
    return b"t" + number(table_id)


def ids_of(info):
    parts = (info["partition"] or {}).get("definitions", ())
    return [info["id"], *(each["id"] for each in parts)]


def is_selected(database, table):
    return database == "shop" and not table.startswith("tmp")


def succeed(*words):
    outcome = bkctl(*words, "--json")
    assert outcome.code == 0, outcome.stdout + outcome.stderr
    return outcome


class Shop:
    """A store in which DDL moves tables into and out of the filter, and its repository."""

    def __init__(self, folder: Path, seed: int = 0) -> None:
        self.folder, self.rng, self.nights = folder, random.Random(seed), Nights(folder)
        self.tidb = MadeTidb(self.nights.store, START_TS)
        self.source = ("--db", folder / "store", "--region-map", "store", "--jobs", 1)
        self.storage = ("--storage", self.nights.repository)
        self.dropped, self.names = [], 0
        self.tidb.create_database("shop")
        for place in (("shop", "fixed"), ("shop", "orders"), ("test", "other")):
            self.create(place)
        self.create(("shop", "parts"), 2)
        self.split()

    def back_up(self, name, *options, ts=None):
        end = ("--end-ts", ts or self.tidb.mark())
        return succeed("backup", *self.source, *self.storage, "--name", name, *end, *options)

    def night(self, name, *options):
        return self.back_up(name, "--incremental", *(options or FILTER)).document

    def expected(self, ts):
        moment = self.tidb.at(ts)
        tables = (info for place, info in moment.tables.items() if is_selected(*place))
        ids = [SETTINGS_TABLE, *(each for info in tables for each in ids_of(info))]
        wanted = (b"m", *map(prefix, ids))
        return {key: value for key, value in moment.pairs.items() if key.startswith(wanted)}

    def live_a_day(self):
        events = [self.create, self.drop, self.recover, self.truncate, self.rename, self.rename]
        events += [self.repartition, self.exchange, self.ingest_index, self.collect, self.split]
        for _ in range(self.rng.randrange(2, 7)):
            self.rng.choice(events)()
            self.write(self.tidb.now.tables[self._pick()])

    def write(self, info, count=3):
        for _ in range(count):
            table_id, handle = self.rng.choice(ids_of(info)[1:] or [info["id"]]), self._handle()
            if self.rng.random() < 0.3:
                self.tidb.put(row_key(table_id, number(handle)), None)
            else:
                self.tidb.insert(table_id, handle, b"%d" % self.tidb.ts * self.rng.choice([1, 30]))

    def create(self, place=None, partitions=None):
        count = self.rng.choice([0, 0, 2]) if partitions is None and place is None else partitions
        parts = [self.tidb.new_id() for _ in range(count or 0)]
        place = place or self._new_place()
        partition = partitioned(parts) if parts else None
        self.write(self.tidb.create_table(*place, partition=partition), 8)

    def drop(self, place=None):
        place = place or self._pick()
        if place[1] != "fixed":
            self.dropped.append(self.tidb.now.tables[place])
            self.tidb.drop_table(*place)

    def recover(self, place=None):
        if self.dropped:
            database, name = place or self._new_place()
            self.tidb.write_table(database, self.dropped.pop() | {"name": name_of(name)})

    def rename(self, old=None, new=None):
        if (old := old or self._pick())[1] != "fixed":
            self.drop(old)
            self.recover(new)

    def truncate(self, place=None):
        if (place := place or self._pick())[1] != "fixed":
            self.drop(place)
            self.create(place, len(ids_of(self.dropped[-1])) - 1)

    def repartition(self):
        if place := self._pick(is_partitioned=True):
            info = self.tidb.now.tables[place]
            kept = self.rng.sample(ids_of(info)[1:], 1)
            parts = [*kept, *(self.tidb.new_id() for _ in range(self.rng.randrange(3)))]
            self.tidb.write_table(place[0], info | {"partition": partitioned(parts)})

    def exchange(self):
        whole, single = self._pick(is_partitioned=True), self._pick(is_partitioned=False)
        if whole and single[1] != "fixed":
            one, other = self.tidb.now.tables[whole], self.tidb.now.tables[single]
            _, swapped, *kept = ids_of(one)
            self.tidb.drop_table(*single)
            self.tidb.write_table(single[0], other | {"id": swapped})
            self.tidb.write_table(whole[0], one | {"partition": partitioned([other["id"], *kept])})

    def ingest_index(self):
        """Add index entries whose timestamp is older than every backup."""
        place, index_id = self._pick(), self.tidb.new_id()
        info = self.tidb.now.tables[place]
        keys = [index_key(ids_of(info)[-1], index_id, b"\x03" + number(n)) for n in range(3)]
        self.nights.ingest((START_TS >> 18) / 60_000 - 1_700_000_000 / 60 - 1, b"0", keys)
        self.tidb.now.pairs |= dict.fromkeys(keys, b"0")
        self.tidb.write_table(place[0], info | {"index_info": [index(index_id, "by_v")]})

    def collect(self):
        for table_id in (each for info in self.dropped for each in ids_of(info)):
            self.nights.drop(prefix(table_id), prefix(table_id + 1))
        self.dropped = []
        for table_id in (each for info in self.tidb.now.tables.values() for each in ids_of(info)):
            for handle in range(8):
                self.nights.store.collect_garbage(row_key(table_id, number(handle)), self.tidb.ts)
        self.nights.store.compact()

    def split(self):
        ids = self.rng.sample(range(100, self.tidb.next_id + 2), 2)
        first, second = sorted(row_key(each, number(self._handle())) for each in ids)
        version = self.tidb.next_id
        bounds = [(2, b"", first), (6, first, second), (8, second, b"")]
        self.nights.store.set_regions([(*each, version) for each in bounds])

    def _handle(self):
        return self.rng.randrange(8)

    def _new_place(self):
        self.names += 1
        database, stem = self.rng.choice([("shop", "t")] * 2 + [("shop", "tmp"), ("test", "t")])
        return database, f"{stem}{self.names}"

    def _pick(self, is_partitioned=None):
        places = [
            place
            for place, info in self.tidb.now.tables.items()
            if place[0] != "mysql" and is_partitioned in (None, bool(info["partition"]))
        ]
        return self.rng.choice(places) if places else None


@pytest.fixture
def shop(tmp_path):
    made = Shop(tmp_path)
    yield made
    made.nights.store.close()


def exported(storage, name, target):
    succeed("export", name, "--storage", storage, "--to", target, "--format", "csv", "--jobs", 1)
    rows = {}
    for path in target.glob("*.csv"):
        rows.setdefault(path.name.rsplit(".", 2)[0], []).extend(path.read_text().splitlines()[1:])
    definitions = {path.name: path.read_text() for path in target.glob("*.sql")}
    return {name: sorted(lines) for name, lines in rows.items() if lines}, definitions


def assert_equals_full_backup(shop, name, ts):
    """Assert that every command treats the chain as it treats a full backup at its end."""
    work, repository = shop.folder / name, shop.nights.repository
    alone, copy = ("--storage", work / "alone"), ("--storage", work / "copy")
    full = succeed("backup", *shop.source, *alone, "--end-ts", ts, *FILTER).document
    restored = succeed("restore", name, *shop.storage, "--to", work / "db")
    assert (restored.document["holes"], restored.document["uncovered"]) == ([], [])
    assert "never covered" not in restored.stderr
    entries = history_of(work / "db").expected(0, ts).entries
    assert {key: value for key, _, _, value in entries if value is not None} == shop.expected(ts)
    rows, definitions = exported(repository, name, work / "one")
    assert (rows, definitions) == exported(work / "alone", "latest", work / "other")
    assert definitions
    assert all(each.startswith("shop") and "tmp" not in each for each in (*rows, *definitions))
    against = ("--against", shop.folder / "store", "--region-map", "store", "--jobs", 1)
    assert "never covered" not in succeed("verify", name, *shop.storage, *against).stdout
    succeed("copy", repository, work / "copy", name)
    assert "warning" not in succeed("merge", *copy, "--name", "merged", "--jobs", 1).stderr
    merged = json.loads((work / "copy/merged/report.json").read_text())
    for field in ("total_kvs", "crc64xor", "filter", "uncovered"):
        assert merged[field] == full[field], field
    shown = [succeed("show", "latest", *each).document for each in (copy, alone)]
    assert (shown[0]["br"], shown[0]["tables"]) == ("full", shown[1]["tables"])
    succeed("prune", *copy, "--keep-last", 1)
    assert [each.parent.name for each in work.glob("copy/*/backupmeta")] == ["merged"]
    assert chain_shows(work / "copy") == shop.expected(ts)


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(rounds(1, soak=60)))
def test_random_nights_equal_the_selected_tables(tmp_path, seed):
    shop, count = Shop(tmp_path, seed), rounds(8, soak=20)
    for night in range(count):
        report = shop.night(f"n{night}", *shop.rng.choice([FILTER, SAME_FILTER]))
        assert report["base"] == (f"n{night - 1}" if night else "")
        assert shop.nights.shown(f"n{night}") == shop.expected(report["end_ts"])
        if night % 8 == 7:
            assert_equals_full_backup(shop, f"n{night}", report["end_ts"])
        shop.live_a_day()
    shop.nights.store.close()
    shutil.rmtree(tmp_path)


def test_table_that_returns_is_backed_up_in_full(shop):
    orders = shop.tidb.now.tables["shop", "orders"]["id"]
    shop.tidb.insert(orders, 50, b"deleted while away")
    shop.night("one")
    shop.rename(("shop", "orders"), ("test", "orders"))
    away = shop.night("two")
    assert shop.nights.shown("two") == shop.expected(away["end_ts"])
    asked = ("restore", "two", *shop.storage, "--to", shop.folder / "db", "--dry-run")
    assert "has only tables that fit" in succeed(*asked).stderr
    uncovered = bkctl(*asked, "--filter", "test.orders")
    assert (uncovered.code, "never covered" in uncovered.stderr) == (8, True)
    export = ("export", "two", *shop.storage, "--to", shop.folder / "rows")
    assert bkctl(*export, "--filter", "test.orders").code == 2
    shop.tidb.put(row_key(orders, number(50)), None)
    shop.collect()
    shop.rename(("test", "orders"), ("shop", "orders"))
    back = shop.night("three")
    assert shop.nights.shown("three") == shop.expected(back["end_ts"])
    in_full = [each["start_key"] for each in back["covered"] if not each["start_ts"]]
    assert in_full == [prefix(orders).hex().upper()]
    assert "1 ranges are backed up in full" in " ".join(back["notes"])


@pytest.mark.thorough
def test_each_filter_has_its_own_chain_and_retention(shop):
    other = ("--filter", "test.*")
    assert shop.night("shop1")["base"] == ""
    assert shop.back_up("all1", "--incremental").document["base"] == ""
    assert shop.night("other1", *other)["base"] == ""
    shop.truncate(("shop", "orders"))
    second = shop.night("shop2")
    assert second["base"] == "shop1"
    assert shop.back_up("all2", "--incremental").document["base"] == "all1"
    since = ("--start-ts", second["end_ts"])
    assert shop.back_up("shop3", *since, *FILTER).document["base"] == "shop2"
    for name, options in (("stray1", ()), ("stray2", other)):
        window = *since, "--end-ts", shop.tidb.mark(), "--name", name, "--json"
        stray = bkctl("backup", *shop.source, *shop.storage, *window, *options)
        assert (stray.code, stray.document["base"]) == (8, "")
        assert bkctl("scan", name, *shop.storage).code == 2
        shutil.rmtree(shop.nights.repository / name)
    shop.tidb.ts += 2000 << 18
    shop.truncate(("shop", "orders"))
    assert shop.night("shop4", *FILTER, "--full-every", "1s")["base"] == ""
    succeed("prune", *shop.storage, "--keep-last", 1)
    kept = {each.parent.name for each in shop.nights.repository.glob("*/backupmeta")}
    assert kept == {"all1", "all2", "other1", "shop4"}


def test_encrypted_chain_is_resumed_among_other_unfinished_backups(shop):
    key_file = shop.folder / "key"
    key_file.touch(mode=0o600)
    key_file.write_text("ab" * 32)
    secret = ("--crypter.method", "aes256-ctr", "--crypter.key-file", key_file)
    shop.night("one", *FILTER, *secret)
    shop.rename(("test", "other"), ("shop", "other"))
    ts, store = shop.tidb.mark(), shop.nights.store
    key = row_key(shop.tidb.now.tables["shop", "other"]["id"], number(99))
    store.must_prewrite_put(key, b"x", key, ts - 1)
    run = ("backup", *shop.source, *shop.storage, *secret)
    for name, options in (("two", FILTER), ("later", ("--filter", "shop.other"))):
        since = ("--incremental",) if name == "two" else ("--start-ts", shop.tidb.moments[0][0])
        failed = bkctl(*run, *options, *since, "--end-ts", ts, "--name", name, "--no-resolve-locks")
        assert failed.code == 4, failed.stderr
    store.must_rollback(key, ts - 1)
    report = succeed(*run, *SAME_FILTER, "--incremental", "--resume").document
    assert (report["name"], report["base"], report["resumed"] > 0) == ("two", "one", True)
    pairs = succeed("scan", "two", *shop.storage, *secret, "--limit", 0).document["pairs"]
    found = {bytes.fromhex(each["key"]): bytes.fromhex(each["value"]) for each in pairs}
    assert found == shop.expected(ts)


def record_as_in_0_10(shop, name, rules, end_key):
    folder = shop.nights.repository / name
    claim, report = (json.loads((folder / e).read_text()) for e in ("backup.lock", "report.json"))
    claim["settings"] |= {"start_key": "6D", "end_key": end_key, "filter": rules}
    del report["filter"]
    (folder / "backup.lock").write_text(json.dumps(claim | {"bkctl": "0.10.0"}))
    (folder / "report.json").write_text(sealed(report))


def test_full_backup_of_an_earlier_release_is_a_base(shop):
    record_as_in_0_10(shop, "one", FILTER[1::2], shop.night("one")["covered"][-1]["end_key"])
    shop.truncate(("shop", "orders"))
    report = shop.night("two")
    assert (report["base"], shop.nights.shown()) == ("one", shop.expected(report["end_ts"]))


def test_earlier_backups_with_one_file_of_rules_do_not_replace_each_other(shop):
    for name in ("shop", "test"):
        covered = shop.back_up(name, "--filter", f"{name}.*").document["covered"]
        record_as_in_0_10(shop, name, ["@rules"], covered[-1]["end_key"])
    succeed("prune", *shop.storage, "--keep-last", 1)
    assert len(list(shop.nights.repository.glob("*/backupmeta"))) == 2


def test_unfinished_backup_of_an_earlier_release_is_resumed(shop):
    ts, store = shop.tidb.mark(), shop.nights.store
    key = row_key(shop.tidb.now.tables["shop", "orders"]["id"], number(99))
    store.must_prewrite_put(key, b"x", key, ts - 1)
    run = ("backup", *shop.source, *shop.storage, *SAME_FILTER, "--end-ts", ts, "--name", "one")
    assert bkctl(*run, "--no-resolve-locks").code == 4
    record_as_in_0_10(shop, "one", SAME_FILTER[1::2], prefix(shop.tidb.next_id).hex().upper())
    store.must_rollback(key, ts - 1)
    assert succeed(*run, "--resume").document["resumed"] > 0
    assert shop.nights.shown() == shop.expected(ts)


def test_key_range_of_a_filtered_chain_is_kept(shop):
    keys = ("--start-key", "6D", "--end-key", prefix(shop.tidb.next_id).hex())
    shop.night("one", *FILTER, *keys)
    assert shop.night("two", *FILTER, *keys)["base"] == "one"


def test_filter_is_known_without_the_in_progress_marker(shop):
    shop.night("one")
    shop.truncate(("shop", "orders"))
    ts = shop.night("two")["end_ts"]
    (shop.nights.repository / "two/backup.lock").unlink()
    assert succeed("restore", *shop.storage, "--to", shop.folder / "db").document["holes"] == []
    assert shop.nights.shown() == shop.expected(ts)
    assert shop.back_up("all", "--incremental").document["base"] == ""
