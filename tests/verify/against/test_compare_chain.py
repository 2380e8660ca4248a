"""Tests comparing a backup chain with its store key by key, and finding why keys differ."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

import pytest

from bkctl.codec.encryption.cipher import Cipher
from bkctl.codec.memcomparable import encode
from bkctl.codec.tso import compose
from bkctl.mvcc.format.keys import encode_ts
from bkctl.repository.read.chain_reader import open_chain
from bkctl.storage.url import open_storage, parse_storage
from bkctl.store.datadir.store_ident import API_V1, API_V1TTL, API_V2
from bkctl.verify.against.causes import DifferenceCause
from bkctl.verify.against.difference_counts import Differences, KeyDifference, Since
from bkctl.verify.against.differences import NOT_EQUAL, NOT_IN_BACKUP, NOT_IN_STORE
from bkctl.verify.level import Level
from bkctl.verify.verifier import Verifier
from tests.support.backup_schedule import by_timestamps
from tests.support.soak import rounds
from tests.support.stored_report import sealed
from tests.support.take_backup import Quiet
from tests.tidb import made
from tests.tidb.stores import opened
from tests.verify.against.chains import Chain

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]

BEGIN = 1_700_000_000
LONG = b"x" * 300
NONE = Differences(0, (), {})


def edit_report(folder: Path, changes: dict[str, Any]) -> None:
    report = json.loads((folder / "report.json").read_bytes())
    (folder / "report.json").write_text(sealed(report | changes))


@pytest.fixture
def chain(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Chain:
    """Return a chain that finds changes only by timestamp, as earlier releases did.

    Its incremental backups can therefore miss changes.
    """
    monkeypatch.setattr("bkctl.source.plan.build_plan.since_base", by_timestamps)
    return Chain(tmp_path)


def test_a_complete_chain_has_no_differences(chain: Chain) -> None:
    for key, value in ((b"a", b"v"), (b"b", LONG), (b"c", LONG), (b"d", b"v")):
        chain.commit(key, 10, value)
    chain.back_up("full", 100)
    for key, changed in ((b"a", None), (b"b", LONG + b"y"), (b"e", LONG)):
        chain.commit(key, 110, changed)
    chain.back_up("next", 200)
    chain.commit(b"c", 210, b"short")
    chain.back_up("last", 300)
    chain.commit(b"d", 310, b"later")
    for name in ("full", "next", "last"):
        found = chain.verify(name)
        assert found.status == "ok"
    assert found.differences == NONE


def test_a_row_whose_delete_record_was_garbage_collected_is_reported(chain: Chain) -> None:
    chain.commit(b"kept", 10)
    chain.commit(b"gone", 10)
    chain.back_up("full", 100)
    chain.commit(b"gone", 110, None)
    chain.collect(150, b"gone")
    chain.back_up("next", 200)
    verified = chain.verify("next")
    assert verified.status == "differs"
    found = verified.differences
    assert found is not None
    assert found.first == (KeyDifference(b"gone", NOT_IN_STORE, DifferenceCause.COLLECTED),)
    assert (found.total, found.causes) == (1, {DifferenceCause.COLLECTED: 1})


def test_a_row_imported_with_an_old_timestamp_is_reported(chain: Chain) -> None:
    chain.commit(b"kept", 10)
    chain.commit(b"over", 10)
    chain.back_up("full", 100)
    chain.commit(b"import", 50, LONG)
    chain.commit(b"over", 60, b"imported")
    chain.commit(b"kept", 70, None)
    chain.back_up("next", 200)
    found = chain.differences("next")
    assert found.first == (
        KeyDifference(b"import", NOT_IN_BACKUP, DifferenceCause.LATE),
        KeyDifference(b"kept", NOT_IN_STORE, DifferenceCause.LATE),
        KeyDifference(b"over", NOT_EQUAL, DifferenceCause.LATE),
    )
    assert found.causes == {DifferenceCause.LATE: 3}


def test_a_commit_missing_from_the_newest_backup_is_reported(chain: Chain) -> None:
    chain.commit(b"a", 10)
    chain.back_up("full", 100)
    chain.back_up("next", 200)
    chain.commit(b"b", 150)
    found = chain.differences("next")
    assert found.first == (KeyDifference(b"b", NOT_IN_BACKUP, DifferenceCause.MISSED),)


def test_gc_after_the_backup_is_not_a_difference(chain: Chain) -> None:
    for key in (b"a", b"b", b"c"):
        chain.commit(key, 10)
    chain.back_up("full", 100)
    chain.commit(b"b", 110)
    chain.back_up("next", 200)
    chain.commit(b"a", 210, b"new")
    chain.commit(b"b", 210, b"new")
    chain.commit(b"c", 210, None)
    assert chain.differences("next") == NONE
    chain.collect(250, b"a", b"b", b"c")
    for safe_point in (None, 250):
        verified = chain.verify("next", safe_point)
        assert verified.status == "ok"
        found = verified.differences
        assert found is not None
        assert (found.total, found.first) == (0, ())
        assert (found.since.changed, found.since.gone) == (2, 1)


def test_gc_before_the_backup_is_a_difference_despite_later_changes(chain: Chain) -> None:
    """PD says that collection has not come as far as the backup's end."""
    chain.commit(b"a", 10)
    chain.commit(b"b", 10)
    chain.back_up("full", 100)
    for key in (b"a", b"b"):
        chain.commit(key, 110, None)
    chain.collect(150, b"a", b"b")
    chain.back_up("next", 200)
    chain.commit(b"a", 210, b"again")
    found = chain.differences("next", 150)
    assert found.causes == {DifferenceCause.COLLECTED: 2}
    assert not found.since
    since = chain.differences("next").since
    assert (since.changed, since.gone) == (1, 1)


def test_only_keys_that_the_chain_fully_covers_are_compared_with_the_entire_chain(
    chain: Chain,
) -> None:
    for key in (b"a", b"m", b"x"):
        chain.commit(key, 10)
    chain.back_up("full", 100, start_key=b"c", end_key=b"p")
    chain.commit(b"n", 110)
    chain.back_up("next", 200, start_key=b"c", end_key=b"p")
    assert chain.verify("next").status == "ok"


def test_without_a_region_map_the_ranges_of_all_backup_files_are_compared(chain: Chain) -> None:
    chain.commit(b"a", 10)
    chain.back_up("full", 100)
    chain.commit(b"a", 110, None)
    chain.collect(150, b"a")
    chain.back_up("next", 200)
    assert chain.differences("next", load_regions=None).total == 1


@pytest.mark.parametrize("name", ["full", "next"])
def test_without_a_region_map_a_covered_range_without_files_is_compared(chain, name):
    chain.commit(b"later", 300)
    chain.back_up("full", 100)
    chain.back_up("next", 200)
    chain.commit(b"a", 10)
    found = chain.differences(name, load_regions=None)
    assert [(each.raw_key, each.what) for each in found.first] == [(b"a", NOT_IN_BACKUP)]


def test_a_backup_whose_base_is_missing_is_compared_alone_with_a_notice(chain: Chain) -> None:
    chain.commit(b"a", 10)
    chain.back_up("full", 100)
    chain.commit(b"b", 110)
    chain.back_up("next", 200)
    for path in (chain.repository / "full").iterdir():
        path.unlink()
    found = chain.verify("next")
    assert found.differences is not None
    assert found.differences.total == 0
    assert "next needs the base backup full" in found.differences.alone
    assert [each.what for each in found.damages] == [
        "backup next needs the base backup full, which is missing. Copy it back into the "
        "repository, or take a new full backup"
    ]


def test_a_file_that_is_missing_from_the_base_is_damage_of_the_chain(chain: Chain) -> None:
    chain.commit(b"a", 10)
    chain.back_up("full", 100)
    chain.commit(b"b", 110)
    chain.back_up("next", 200)
    next((chain.repository / "full").glob("*.sst")).unlink()
    found = [each.what for each in chain.verify("next").damages]
    assert "its base backup full is not usable: 1 of its 1 files are missing" in found


def test_a_corrupt_report_of_the_base_is_damage_of_the_chain(chain: Chain) -> None:
    chain.commit(b"a", 10)
    chain.back_up("full", 100)
    chain.commit(b"b", 110)
    chain.back_up("next", 200)
    (chain.repository / "full" / "report.json").write_bytes(b"no report")
    with Verifier(parse_storage(str(chain.repository)), Level.SHA256, 1, None) as verifier:
        (found,) = verifier.verify("next", Quiet()).damages
    assert found.what.startswith("its base backup")
    assert "report.json" in found.what


def test_damage_of_a_base_is_named_with_the_backup(chain: Chain) -> None:
    chain.commit(b"a", 10)
    chain.back_up("full", 100)
    chain.commit(b"b", 110)
    chain.back_up("next", 200)
    [path] = (chain.repository / "full").glob("*.sst")
    path.write_bytes(b"no sst file" * 100)
    found = chain.verify("next")
    assert found.status == "damaged"
    assert found.damages[0].file == f"full/{path.name}"


def test_locks_that_a_backup_resolved_apply_to_the_chain(chain: Chain) -> None:
    for key in (b"a", b"b", b"c"):
        chain.opened.must_prewrite_put(key, LONG, b"a", 10)
    chain.opened.must_commit(b"a", 10, 20)
    chain.back_up("full", 100, resolve_locks=True)
    chain.commit(b"d", 110)
    chain.back_up("next", 200, resolve_locks=True)
    assert chain.differences("next") == NONE


def test_an_encrypted_chain(tmp_path: Path) -> None:
    chain = Chain(tmp_path, cipher=Cipher("aes128-ctr", b"1" * 16))
    chain.commit(b"a", 10, LONG)
    chain.commit(b"b", 10)
    chain.back_up("full", 100)
    chain.commit(b"c", 110, LONG)
    chain.commit(b"b", 110, None)
    chain.back_up("next", 200)
    assert chain.differences("next") == NONE
    chain.commit(b"old", 50)
    assert chain.differences("next").causes == {DifferenceCause.LATE: 1}


def test_a_region_backed_up_without_a_quorum_is_reported_as_the_cause(
    chain: Chain,
) -> None:
    chain.commit(b"a", 10)
    chain.back_up("full", 100)
    chain.commit(b"b", 50)
    chain.commit(b"c", 110)
    chain.back_up("next", 200)
    name = next((chain.repository / "full").glob("*.sst")).name
    region = int(name.split("_")[1])
    edit_report(chain.repository / "full", {"minority": [region]})
    assert chain.differences("next").causes == {DifferenceCause.MINORITY: 1}


def test_an_uncommitted_raft_entry_in_a_backup_is_reported_as_the_cause(
    chain: Chain,
) -> None:
    chain.commit(b"a", 10)
    chain.commit(b"never", 20)
    chain.back_up("full", 100)
    chain.opened.collect_garbage(b"never", 15)
    chain.opened.write_record(b"never", 20, b"R\x13")
    chain.back_up("next", 200)
    region = int(next((chain.repository / "full").glob("*.sst")).name.split("_")[1])
    replica = {"region_id": region, "replica": "unknown", "applied": 7, "commit": 6}
    edit_report(chain.repository / "full", {"replicas": [replica]})
    assert chain.differences("next").causes == {DifferenceCause.UNCOMMITTED: 1}


class History:
    """A model with every version that a store ever had, unaffected by GC."""

    def __init__(self, rng: random.Random) -> None:
        self.rng, self.ts = rng, 10
        self.versions: dict[bytes, dict[int, bytes | None]] = {}

    def play(self, chain: Chain, steps: int) -> None:
        for _ in range(steps):
            self.ts += self.rng.randint(2, 9)
            self.change(chain, b"k%02d" % self.rng.randrange(25), self.ts)

    def change(self, chain: Chain, key: bytes, ts: int) -> None:
        value = self.rng.choice((None, b"v%d" % ts, LONG + b"%d" % ts))
        if ts not in self.versions.setdefault(key, {}):
            self.versions[key][ts] = value
            chain.commit(key, ts, value)

    def at(self, key: bytes, end_ts: int) -> bytes | None:
        seen = [ts for ts in self.versions[key] if ts <= end_ts]
        return self.versions[key][max(seen)] if seen else None

    def is_shown(self, key: bytes, end_ts: int, safe_point: int) -> bool:
        """Return whether the key's state at `end_ts` can still be read after GC at `safe_point`."""
        newest = max((ts for ts in self.versions[key] if ts <= safe_point), default=0)
        return newest <= end_ts and (safe_point <= end_ts or self.at(key, end_ts) is not None)


@pytest.mark.parametrize("seed", range(rounds(3, 60)))
def test_errors_in_random_chains_are_found_if_the_store_can_reveal_them(
    tmp_path: Path, seed: int
) -> None:
    rng = random.Random(seed)
    chain, history = Chain(tmp_path), History(rng)
    for number in range(rng.randint(2, 4)):
        begun = history.ts
        history.play(chain, rng.randint(5, 40))
        if number and rng.random() < 0.7:
            chain.collect(rng.randint(begun, history.ts), *history.versions)
        if number and rng.random() < 0.5:
            for _ in range(3):
                imported = b"k%02d-%d" % (rng.randrange(25), number)
                history.change(chain, imported, rng.randint(5, begun))
        history.ts += 1
        chain.back_up(name := f"b{number}", end_ts := history.ts)
    with open_storage(parse_storage(str(chain.repository))) as storage:
        shown = {answer.key: answer.value for answer in open_chain(storage, name).scan(b"", b"")}
    history.play(chain, rng.randint(0, 20))
    safe_point = rng.choice((end_ts - 1, rng.randint(end_ts, history.ts)))
    if safe_point >= end_ts:
        chain.collect(safe_point, *history.versions)
    wrong = [
        key
        for key in sorted(history.versions)
        if shown.get(key) != history.at(key, end_ts) and history.is_shown(key, end_ts, safe_point)
    ]
    found = chain.differences(name, safe_point)
    assert ([each.raw_key for each in found.first], found.total) == (wrong[:10], len(wrong))


class RawChain(Chain):
    """A RawKV store, and a chain of backups of it."""

    def __init__(self, folder: Path, api_version: int) -> None:
        super().__init__(folder, api_version, is_raw=True)

    def put(self, key: bytes, value: bytes | None, ts: int = 0) -> None:
        """Put an already encoded value, or delete the key; with API V2, as the version `ts`."""
        if self.api_version == API_V2:
            key = encode(b"r\0\0\0" + key) + encode_ts(ts)
        self.opened.put_raw(key, value)


def test_raw_pairs_of_a_base_are_compared_too(tmp_path: Path) -> None:
    chain = RawChain(tmp_path, API_V1)
    for key in (b"a", b"b", b"c"):
        chain.put(key, b"v" * 20)
    chain.back_up("full", 100, sst_max_size=1)
    chain.put(b"b", b"w")
    chain.back_up("next", 200)
    assert chain.differences("next") == NONE
    chain.put(b"a", None)
    chain.put(b"c", b"changed")
    assert chain.differences("next").first == (
        KeyDifference(b"a", NOT_IN_STORE, DifferenceCause.UNKNOWN),
        KeyDifference(b"c", NOT_EQUAL, DifferenceCause.UNKNOWN),
    )


def test_raw_pairs_that_have_expired_since_are_no_difference(tmp_path: Path) -> None:
    chain = RawChain(tmp_path, API_V1TTL)
    at = compose(BEGIN * 1000)
    for key, expiry in ((b"a", 0), (b"b", BEGIN + 60), (b"c", BEGIN + 60)):
        chain.put(key, b"v" + expiry.to_bytes(8, "big"))
    chain.back_up("full", at)
    chain.put(b"d", b"v" + bytes(8))
    chain.back_up("next", at + 1)
    assert chain.differences("next") == NONE
    chain.put(b"b", None)
    found = chain.differences("next")
    assert (found.total, found.since.expired) == (0, 1)


def test_versioned_rawkv_data_gives_the_same_results_as_rows(tmp_path: Path) -> None:
    chain, live, deleted = RawChain(tmp_path, API_V2), b"v\0", b"\2"
    at = [compose((BEGIN + second) * 1000) for second in range(10)]
    for key in (b"a", b"b", b"c", b"d"):
        chain.put(key, live, at[1])
    chain.back_up("full", at[3])
    chain.put(b"a", deleted, at[4])
    chain.put(b"b", b"new\0", at[4])
    chain.back_up("next", at[5])
    assert chain.differences("next") == NONE
    chain.put(b"c", None, at[1])  # deleted and collected
    chain.put(b"late", live, at[2])
    chain.put(b"d", b"later\0", at[6])
    found = chain.differences("next")
    assert found.first == (
        KeyDifference(b"r\0\0\0c", NOT_IN_STORE, DifferenceCause.COLLECTED),
        KeyDifference(b"r\0\0\0late", NOT_IN_BACKUP, DifferenceCause.LATE),
    )
    chain.put(b"d", None, at[1])
    found = chain.differences("next", at[7])
    assert (found.total, found.since) == (1, Since(changed=1, gone=1))


def test_a_chain_of_tables(chain: Chain) -> None:
    store, tables = opened(chain.store)
    tables.create_database("shop")
    created = [tables.create_table("shop", name) for name in ("customers", "orders")]
    rows = [made.row_key(table["id"], made.number(row)) for table in created for row in range(5)]
    for row in rows:
        tables.put(row, b"row")
    ends = [tables.mark()]
    tables.put(rows[7], LONG)
    tables.create_table("shop", "late")
    ends.append(tables.mark())
    store.close()
    for name, end_ts in zip(("b0", "b1"), ends, strict=True):
        chain.back_up(name, end_ts)
    assert chain.differences("b1") == NONE
    chain.commit(rows[3], ends[0] - 1, None)
    assert [each.raw_key for each in chain.differences("b1").first] == [rows[3]]
