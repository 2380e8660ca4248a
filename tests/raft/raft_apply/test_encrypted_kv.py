"""Tests that a Raft log is applied to an encrypted store without writing plaintext."""

from __future__ import annotations

import os
import random
import shutil
from pathlib import Path

import pytest

from bkctl.errors import CorruptionError
from bkctl.raft.raft_apply import encrypted_kv
from bkctl.raft.raft_apply.encrypted_kv import EncryptedKv
from bkctl.raft.raft_apply.rocks_kv import RocksKv
from bkctl.raft.stores import open_source
from bkctl.sst.write.writer import Compression, SstWriter
from bkctl.store.datadir.layout import locate
from bkctl.store.db.open_database import open_database
from bkctl.store.open_store import SourceOptions
from bkctl.store.snapshot.encrypted_snapshot import EncryptedSnapshot
from bkctl.store.snapshot.snapshot import StoreSnapshot
from tests.store.at_rest import EncryptedStore, encrypt_store
from tests.store.encrypted import fill, plain_bytes_in, records_of
from tests.support.console import bkctl
from tests.support.real_stores import truth, unpack

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

FAMILIES = ("default", "lock", "write", "raft")
SECRET = b"applied-and-never-plain"


def operate(kv: RocksKv | EncryptedKv, sst: Path, seed: int) -> list[object]:
    """Run random reads and writes on a KV store, and return the results of the reads."""
    rng, seen = random.Random(seed), list[object]()

    def key() -> bytes:
        return b"z%06d" % rng.randrange(450)

    for _ in range(600):
        family, what = rng.choice(FAMILIES), rng.random()
        if what < 0.6:
            kv.put(family, key(), SECRET + rng.randbytes(rng.choice((0, 20, 400))))
        elif what < 0.75:
            kv.delete(family, key())
        elif what < 0.8:
            first, last = sorted((key(), key()))
            kv.delete_range(family, first, min(last, first[:-1] + b"\xff"))
        elif what < 0.9:
            first, last = sorted((key(), key()))
            seen.append(list(kv.records(family, first, last)))
        else:
            at = key()
            seen.append(list(kv.records(family, at, at + b"\0")))
    kv.ingest("default", sst, sst.name)
    seen.append([list(kv.records(family, b"", b"\xff")) for family in FAMILIES])
    kv.finish()
    return seen


@pytest.mark.parametrize("piece", [1, 3000, 8 << 20])
def test_writes_are_read_and_persisted_as_with_rocksdb(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, piece: int
) -> None:
    seed = piece
    monkeypatch.setattr(encrypted_kv, "_BUFFER_BYTES", 20_000 if piece == 1 else piece)
    fill(tmp_path / "plain" / "db")
    store = encrypt_store(Path(shutil.copytree(tmp_path / "plain", tmp_path / "sealed")))
    sst = tmp_path / "ingested.sst"
    writer = SstWriter(sst, Compression("none"))
    writer.write([b"z000007", b"z000500"], [b"ingested", b"too"])
    writer.finish()
    plain_layout = locate(tmp_path / "plain")
    layout = locate(store.path, master_key=store.key_file)
    assert layout.at_rest is not None
    work = tmp_path / "work"
    work.mkdir()
    with StoreSnapshot(plain_layout) as plain, EncryptedSnapshot(layout, work) as sealed:
        with plain.replaying() as folder:
            expected = operate(RocksKv(folder, plain.source), sst, seed)
        with sealed.replaying() as folder:
            kv = EncryptedKv(folder, sealed.source, layout.at_rest.open)
            kv.put("raft", b"zz", b"")
            kv.delete("raft", b"zz")
            with pytest.raises(CorruptionError, match="no column family 'other'"):
                kv.put("other", b"zz", b"")
            assert operate(kv, sst, seed) == expected
        read = [records_of(open_database(view.db_dir, view.source)) for view in (plain, sealed)]
        assert read[0] == read[1]
        assert plain_bytes_in(work, [SECRET, b"z0000", b"ingested"]) == []
        assert {file.family for file in sealed.state.live_files} >= {"write", "raft"}
    layout.at_rest.close()


@pytest.fixture
def cut_store(tmp_path: Path) -> Path:
    """Return a real store after a power failure, with acknowledged writes only in its Raft log."""
    (store,) = unpack("one", tmp_path)
    os.truncate(store / "db" / "000043.log", 1_677_594)
    return store


def encrypt_all(store: Path) -> EncryptedStore:
    encrypted = encrypt_store(store)
    for path in (store / "raft-engine").iterdir():
        if path.name != "LOCK":
            encrypted.encrypt(f"raft-engine/{path.name}")
    encrypted.write_file_dict()
    return encrypted


def test_writes_that_are_only_in_the_raft_log_are_backed_up(
    cut_store: Path, tmp_path: Path
) -> None:
    def applied(options: SourceOptions) -> object:
        with open_source(options) as source:
            database = open_database(source.db_dir, source.path)
            found = (
                records_of(database),
                source.replica_statuses,
                list(source.raft_records(b"", b"\xff")),
            )
            database.close()
            return found

    expected = applied(SourceOptions(cut_store))
    store = encrypt_all(cut_store)
    assert applied(SourceOptions(store.path, master_key=store.key_file)) == expected
    window = {each["name"]: each for each in truth("one")["windows"]}["acked"]
    keys = ["--start-key", window["start_key"], "--end-key", window["end_key"]]
    done = bkctl(
        "backup",
        "--db",
        store.path,
        "--region-map",
        "store",
        "--storage",
        tmp_path / "r",
        "--end-ts",
        window["end_ts"],
        "--master-key",
        store.key_file,
        "--crypter.method=plaintext",
        "--json",
        *keys,
    )
    assert done.code == 0, done.stderr
    figures = [done.document[name] for name in ("total_kvs", "total_bytes", "crc64xor")]
    assert figures == [1500, 360150, f"{9974316431638705321:016x}"]


def test_raft_log_that_contradicts_its_entry_is_refused(cut_store: Path) -> None:
    store = encrypt_all(cut_store)
    for name in [name for name in store.infos if name.endswith(".raftlog")]:
        store.infos[name].iv = bytes(16)
    store.write_file_dict()
    refused = bkctl(
        "ranges", "--db", store.path, "--region-map", "store", "--master-key", store.key_file
    )
    assert refused.code == CorruptionError.exit_code
    assert len(refused.stderr.strip().splitlines()) == 2  # The second line advises the doctor.
    assert "raft-engine" in refused.stderr
