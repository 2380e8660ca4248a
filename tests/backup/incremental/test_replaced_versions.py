"""Test incremental backups after an import has replaced a version under its commit timestamp."""

from __future__ import annotations

import random

import pytest
from rocksdict import Options, SstFileWriter

from bkctl.mvcc.format.keys import versioned_key
from bkctl.mvcc.scan import changed_segments
from bkctl.mvcc.scan.changed_values import ValueComparison
from bkctl.repository.read.chain_reader import BackupChoice, open_chain
from bkctl.restore.cluster.request import ClusterRequest
from bkctl.restore.cluster.run import restore_into_cluster
from bkctl.restore.directory.run import restore
from bkctl.restore.plan import RestoreRequest
from bkctl.source.worker.messages import ScanTask
from bkctl.storage.url import open_storage, parse_storage
from bkctl.store.open_store import SourceOptions
from bkctl.verify.against.comparison_plan import Against
from bkctl.verify.level import Level
from bkctl.verify.verifier import Verifier
from tests.maintain.merge.chains import merged, report_of
from tests.support.backup_schedule import LONG, Nights, at, chain_shows, store_shows
from tests.support.fake_cluster.cluster import Cluster
from tests.support.handmade_backups import write_record
from tests.support.soak import rounds
from tests.support.take_backup import Quiet, whole

pytestmark = pytest.mark.usefixtures("one_process")

IMPORTED = at(1)
CHANGES = {
    b"delete to put": (None, b"new"),
    b"long": (LONG + b"1", LONG + b"2"),
    b"long to short": (LONG, b"short"),
    b"put to delete": (b"old", None),
    b"same long": (LONG, LONG),
    b"same short": (b"v", b"v"),
    b"short": (b"old", b"new"),
    b"short to long": (b"short", LONG),
}
BEFORE, AFTER = ({key: each[side] for key, each in CHANGES.items()} for side in (0, 1))
CHANGED = sum(old != new for old, new in CHANGES.values())


def ingest(nights: Nights, family: str, records: dict[bytes, bytes]) -> None:
    if records:
        path = str(nights.folder / "import.sst")
        writer = SstFileWriter(Options(raw_mode=True))
        writer.open(path)
        for key in sorted(records):
            writer[key] = records[key]
        writer.finish()
        nights.store._families[family].ingest_external_file([path])


def import_pairs(nights: Nights, pairs: dict[bytes, bytes | None]) -> None:
    """Ingest puts, and deletes for None, that start and commit at one timestamp."""
    writes, values = {}, {}
    for raw_key, value in pairs.items():
        key, is_long = versioned_key(raw_key, IMPORTED), len(value or b"") > 255
        writes[key] = write_record(b"D" if value is None else b"P", IMPORTED)
        if is_long:
            values[key] = value
        elif value is not None:
            writes[key] = write_record(b"P", IMPORTED, value)
    ingest(nights, "default", values)
    ingest(nights, "write", writes)


def compact(nights: Nights) -> None:
    for name in ("default", "write"):
        nights.store._families[name].compact_range(None, None)


@pytest.fixture
def nights(tmp_path):
    made = Nights(tmp_path)
    import_pairs(made, BEFORE)
    made.put(b"transaction", 2, LONG)
    made.store.flush()
    yield made
    made.store.close()


@pytest.fixture
def compared(monkeypatch):
    """Force a comparison with the base backup, as a backup of several stores does.

    Return a list that collects the keys whose values are compared.
    """
    keys, compare = [], ValueComparison._compare

    def counting(self, some, values):
        keys.extend(some.tolist())
        return compare(self, some, values)

    monkeypatch.setattr(ValueComparison, "_compare", counting)
    return keys


@pytest.mark.thorough
@pytest.mark.parametrize(
    "event", ["none", "compaction", "compaction and restart", "other store", "older base", "merge"]
)
def test_only_the_replaced_versions_are_backed_up(nights, event, monkeypatch):
    with monkeypatch.context() as patch:
        if event == "older base":
            patch.setattr(changed_segments, "_checksum", lambda *_: bytes(8))
            patch.setattr(changed_segments, "_UNKNOWN", bytes(16))
        nights.back_up("one", 10)
    if event == "merge":
        nights.back_up("more", 15)
        report_of(merged(nights.repository))
    import_pairs(nights, AFTER)
    if event != "none":
        compact(nights)
    if event not in ("none", "compaction"):
        nights.restart()
    if event == "other store":
        monkeypatch.setattr(ScanTask, "store_id", lambda *_: 2)
    assert nights.back_up("two", 20).total_kvs == CHANGED
    assert nights.shown("two") == nights.there


@pytest.mark.thorough
@pytest.mark.parametrize("steps", ["i", "ic", "ri", "ric", "ir"])
@pytest.mark.parametrize("goes_by_timestamps", [True, False])
def test_file_of_values_alone_is_noticed(nights, steps, goes_by_timestamps, request):
    """The steps are an ingestion, a compaction and a restart."""
    if not goes_by_timestamps:
        request.getfixturevalue("compared")
    nights.back_up("one", 10)
    for step in steps:
        if step == "i":
            ingest(nights, "default", {versioned_key(b"transaction", at(2) - 1): LONG + b"!"})
        elif step == "c":
            nights.store._families["default"].compact_range(None, None)
        else:
            nights.restart()
    assert nights.back_up("two", 20).total_kvs == 1
    assert nights.shown()[b"transaction"] == LONG + b"!"


def test_values_are_compared_only_where_they_can_have_been_replaced(nights, compared, monkeypatch):
    nights.back_up("one", 10)
    compact(nights)
    nights.back_up("compacted", 20)
    nights.put(b"new", 25, LONG)
    nights.restart()
    nights.back_up("restarted", 30)
    assert compared == []
    monkeypatch.setattr(ScanTask, "store_id", lambda *_: 2)
    assert nights.back_up("moved", 40).total_kvs == 0
    imported = [key for key, value in BEFORE.items() if len(value or b"") > 255]
    assert compared == [versioned_key(key, IMPORTED) for key in imported]


def test_rollback_flag_on_a_version_is_no_change(nights, compared):
    nights.back_up("one", 10)
    nights.store.write_record(b"short", IMPORTED, write_record(b"P", IMPORTED, b"old") + b"R")
    assert nights.back_up("two", 20).total_kvs == 0


@pytest.mark.thorough
def test_every_reader_prefers_the_newer_backup(nights, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    nights.back_up("one", 10)
    import_pairs(nights, AFTER)
    nights.back_up("two", 20)
    spec, expected = parse_storage(str(nights.repository)), nights.there
    with open_storage(spec) as storage:
        chain = open_chain(storage)
        assert {key: chain.get(key).value for key in AFTER} == AFTER
    assert not restore(RestoreRequest(BackupChoice(spec), tmp_path / "restored")).findings
    assert store_shows(tmp_path / "restored") == expected
    with Verifier(spec, Level.DEEP, 1, None) as verifier:
        against = Against(SourceOptions(nights.store.path), load_regions=whole)
        statuses = [verifier.verify(name, Quiet(), against).status for name in ("one", "two")]
    assert statuses == ["differs", "ok"]
    with Cluster(tmp_path, stores=1) as cluster:
        request = ClusterRequest(
            RestoreRequest(BackupChoice(spec), tmp_path), cluster.pd_address, read_back=True
        )
        assert not restore_into_cluster(request, print).differences
        assert cluster.contents() == expected
    # Export reads a chain as merge does.
    assert chain_shows(nights.repository, report_of(merged(nights.repository)).name) == expected


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(rounds(1, soak=200)))
def test_chain_equals_the_store_after_random_imports(nights, seed, request):
    rng, keys = random.Random(seed), [b"k%03d" % number for number in range(600)]
    if seed % 3 < 2:
        request.getfixturevalue("compared")

    def value() -> bytes:
        return rng.randbytes(rng.choice([0, 3, 255, 255, 255, 256, 900]))

    import_pairs(nights, {key: value() for key in keys * 2} | {k + b"+": value() for k in keys})
    compact(nights)
    for end in range(10, 70, 10):
        nights.back_up(f"night{end}", end)
        assert nights.shown() == nights.there
        for step in rng.choices("iivpcrf", k=rng.randrange(5)):
            if step == "i":
                pairs = {key: rng.choice([None, value(), value()]) for key in rng.sample(keys, 2)}
                import_pairs(nights, pairs)
            elif step == "v":
                long = [key for key, each in nights.there.items() if len(each) == 900]
                import_pairs(nights, {rng.choice(long): rng.randbytes(900)})
            elif step == "p":
                nights.put(rng.choice(keys), end + rng.uniform(1, 9), value())
            elif step == "c":
                compact(nights)
            else:
                nights.restart() if step == "r" else nights.store.flush()
