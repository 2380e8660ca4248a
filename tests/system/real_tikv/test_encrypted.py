"""Tests that backups of a real TiKV store encrypted at rest match TiKV's own backups, or fail."""

from __future__ import annotations

import json
import os
import random
import shutil
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from msgspec import structs

from bkctl.backup.pipeline import take_backup
from bkctl.codec.encryption.cipher import Cipher
from bkctl.codec.proto import encryptionpb_pb2 as pb
from bkctl.commands.options.source.region_map import load_region_map
from bkctl.errors import BkctlError
from bkctl.mvcc.format.keys import versioned_key
from bkctl.sst.write.writer import Compression
from bkctl.store.db.database import Database
from bkctl.store.db.encrypted_database import EncryptedDatabase
from bkctl.store.db.open_database import open_database
from bkctl.store.open_store import Source, SourceOptions
from tests.store.at_rest import EncryptedStore, crypt, header
from tests.store.encrypted import records_of
from tests.support.console import Outcome, bkctl
from tests.support.forked import started
from tests.support.real_stores import acked_writes, require_real, truth, unpack
from tests.support.soak import rounds, some
from tests.support.take_backup import Quiet, request
from tests.system.real_tikv.by_rows import reading_rows
from tests.system.real_tikv.conftest import Unpacked

pytestmark = pytest.mark.thorough

NAME = "txn-encrypted"
ROUNDS = rounds(10, soak=1000)
RAFT_LOG_MAGIC = b"RAFT-LOG-FILE-HEADER-9986AB3E47F320B394C8E84916EB0ED5"
COUNTS = ("total_kvs", "total_bytes", "crc64xor")
# A chain of `full1` and `inc12` is another test's.
WINDOWS = some("inc13", "mid", soak=("full1", "full2", "full3", "inc12"))


@pytest.fixture(scope="module")
def key() -> Path:
    return require_real(NAME) / "master.key"


@pytest.fixture
def shown(unpacked: Unpacked) -> Path:
    """Return the real encrypted store, which tests must not change."""
    return unpacked(NAME)[0]


@pytest.fixture
def store(tmp_path: Path) -> Path:
    """Return a copy of the real encrypted store that the test may modify."""
    (path,) = unpack(NAME, tmp_path)
    return path


@pytest.fixture
def opened(monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    """The folders that RocksDB opens."""
    found: list[Path] = []
    init = Database.__init__

    def note(database: Database, path: Path, *given: Any) -> None:
        found.append(path)
        init(database, path, *given)

    monkeypatch.setattr(Database, "__init__", note)
    return found


def windows() -> list[dict[str, Any]]:
    return list(truth(NAME)["windows"])


def take(store: Path, repository: Path, window: dict[str, Any], *options: object) -> Outcome:
    given = ["--db", store, "--region-map", "store", "--storage", repository, "--json"]
    given += ["--crypter.method", "plaintext"]
    given += ["--start-ts", window["start_ts"], "--end-ts", window["end_ts"], *options]
    for option in ("start_key", "end_key"):
        if window[option]:
            given += [f"--{option.replace('_', '-')}", window[option]]
    return bkctl("backup", *given)


def counts(outcome: Outcome) -> dict[str, Any]:
    assert outcome.code == 0, outcome.stderr
    report = json.loads(outcome.stdout)
    return {name: report[name] for name in COUNTS}


def key_dictionary(store: Path, key: Path) -> pb.KeyDictionary:
    """Return the store's data keys, decrypted independently of bkctl."""
    sealed = pb.EncryptedContent()
    sealed.ParseFromString((store / "key.dict").read_bytes()[16:])
    master = AESGCM(bytes.fromhex(key.read_text().strip()))
    content = sealed.content + sealed.metadata["aes_gcm_tag"]
    return pb.KeyDictionary.FromString(master.decrypt(sealed.metadata["iv"], content, None))


def data_keys(store: Path, key: Path) -> list[bytes]:
    return [data_key.key for data_key in key_dictionary(store, key).keys.values()]


def decrypted(store: Path, key: Path, plain: Path) -> Path:
    """Decrypt the store into `plain` independently of bkctl, and return the copy's path."""
    keys = key_dictionary(store, key)
    infos = pb.FileDictionary()
    log = (store / "file.dict").read_bytes()
    pos = 16 + int.from_bytes(log[8:16], "big")
    infos.ParseFromString(log[16:pos])
    while pos < len(log):
        name_end = pos + 9 + int.from_bytes(log[pos + 4 : pos + 6], "big")
        end = name_end + int.from_bytes(log[pos + 6 : pos + 8], "big")
        if log[pos + 8] == 1:
            infos.files[log[pos + 9 : name_end].decode()].ParseFromString(log[name_end:end])
        pos = end
    shutil.copytree(store / "db", plain / "db")
    shutil.copyfile(store / "last_tikv.toml", plain / "last_tikv.toml")
    for path in (plain / "db").iterdir():
        info = infos.files.get(f"/srv/tikv/txn-encrypted/{store.name}/db/{path.name}")
        if info is not None:
            data_key = keys.keys[info.key_id].key
            path.write_bytes(crypt(path.read_bytes(), "aes256-ctr", data_key, info.iv))
    return plain


@pytest.mark.parametrize("jobs", some(2, soak=(1,)))
def test_backup_totals_match_tikvs(shown: Path, key: Path, tmp_path: Path, jobs: int) -> None:
    for window in windows():
        if window["name"] not in WINDOWS:
            continue
        options = ["--name", window["name"], "--jobs", jobs, "--master-key", key]
        done = take(shown, tmp_path / "r", window, *options)
        assert counts(done) == {name: window[name] for name in COUNTS}, window["name"]


@pytest.mark.parametrize("name", WINDOWS)
def test_backups_read_through_rocksdb_are_the_same(
    shown: Path, key: Path, tmp_path: Path, opened: list[Path], name: str
) -> None:
    """It reads them out of files in memory."""
    window = next(each for each in windows() if each["name"] == name)
    with reading_rows() as told:
        done = take(shown, tmp_path / "r", window, "--master-key", key)
    assert counts(done) == {each: window[each] for each in COUNTS}
    assert told >= {"default: rocksdb", "write: rocksdb"}
    assert all(each.endswith(": rocksdb") for each in told)
    assert opened


def test_the_raft_log_is_opened_decrypted(shown: Path, key: Path) -> None:
    files = [path for path in (shown / "raft-engine").iterdir() if path.name != "LOCK"]
    assert len(files) > 1
    with Source(SourceOptions(shown, master_key=key)) as source:
        for path in files:
            with source.open_file(path) as reader:
                assert reader.size == path.stat().st_size
                assert reader.read_at(0, len(RAFT_LOG_MAGIC)) == RAFT_LOG_MAGIC
                assert RAFT_LOG_MAGIC not in path.read_bytes()


def test_rocksdb_reads_the_same_of_the_decrypted_store(
    shown: Path, key: Path, tmp_path: Path
) -> None:
    plain = decrypted(shown, key, tmp_path / "plain")
    found = []
    for options in (SourceOptions(plain), SourceOptions(shown, master_key=key)):
        with Source(options) as source:
            database = open_database(source.db_dir, source.path)
            assert isinstance(database, EncryptedDatabase) == source.is_encrypted
            found.append((records_of(database), database.families, source.ident))
            found[-1][0]["raft"] = list(source.region_records())
            database.close()
    assert found[0] == found[1]
    assert sum(map(len, found[0][0].values())) > 2500


def test_the_last_acknowledged_write_is_backed_up(shown: Path, key: Path) -> None:
    acked = {raw_key: (value, ts) for raw_key, value, ts in acked_writes(NAME)}
    assert acked
    with Source(SourceOptions(shown, master_key=key)) as source:
        database = open_database(source.db_dir, source.path)
        for raw_key, (value, ts) in acked.items():
            record = database.get("write", versioned_key(raw_key, ts))
            assert record is not None
            assert value in record or len(value) > 255
        database.close()


@pytest.mark.usefixtures("at_once")
def test_a_chain_is_valid_and_can_be_restored(shown: Path, key: Path, tmp_path: Path) -> None:
    named = {window["name"]: window for window in windows()}
    repository, at = tmp_path / "r", ["--storage", tmp_path / "r"]
    key_options = ["--master-key", key]
    for name in ("full1", "inc12"):
        done = take(shown, repository, named[name], "--name", name, *key_options)
        assert counts(done) == {each: named[name][each] for each in COUNTS}
    against = ["--against", shown, "--region-map", "store", *key_options]
    for name in ("full1", "inc12"):
        checked = bkctl("verify", name, *at, "--level", "deep", *against)
        assert checked.code == 0, checked.stdout + checked.stderr
    merged = bkctl("merge", "inc12", *at, "--name", "merged", "--json")
    assert counts(merged) == {name: named["full2"][name] for name in COUNTS}
    assert bkctl("restore", "inc12", *at, "--to", tmp_path / "restored").code == 0
    regions = tmp_path / "regions.json"
    regions.write_text(bkctl("regions", "--db", shown, *key_options).stdout)
    again = ["--db", tmp_path / "restored", "--region-map", "none", "--json"]
    again += ["--end-ts", named["full2"]["end_ts"], "--storage", tmp_path / "again"]
    assert counts(bkctl("backup", *again)) == {name: named["full2"][name] for name in COUNTS}
    planned = bkctl("ranges", "--db", shown, "--region-map", regions, "--json", *key_options)
    assert planned.code == 0, planned.stderr
    assert planned.document["ranges"]


@pytest.mark.usefixtures("at_once")
def test_missing_or_wrong_encryption_keys_give_a_one_line_error(
    store: Path, key: Path, tmp_path: Path
) -> None:
    window = {"start_ts": 0, "end_ts": 1, "start_key": "", "end_key": ""}
    wrong = tmp_path / "wrong.key"
    EncryptedStore.write_key_file(wrong, bytes(32))
    for options, told in (
        ([], "--master-key FILE (" + str(store / "last_tikv.toml") + " names /srv/tikv"),
        (["--master-key", wrong], "cannot be decrypted with the master key in"),
        (["--master-key", tmp_path / "none"], "the master key cannot be read (No such file"),
        (["--data-key", wrong], "its master key is held in a KMS (aws"),
    ):
        if "--data-key" in options:
            seal_with_kms(store / "key.dict")
        refused = take(store, tmp_path / "r", window, *options)
        assert refused.code == 2
        assert told in refused.stderr
        assert len(refused.stderr.strip().splitlines()) == 1
        assert key.read_text().strip() not in refused.stderr
    assert not (tmp_path / "r").exists()
    unwrapped, full = tmp_path / "data.key", windows()[0]
    unwrapped.write_bytes(bytes.fromhex(key.read_text()))
    taken = take(store, tmp_path / "r", full, "--data-key", wrong, "--data-key", unwrapped)
    assert counts(taken) == {name: full[name] for name in COUNTS}


@pytest.mark.usefixtures("at_once")
def test_the_key_is_found_where_tikv_has_it(store: Path, key: Path, tmp_path: Path) -> None:
    config = store / "last_tikv.toml"
    named = f'path = "{shutil.copyfile(key, tmp_path / "own.key")}"'
    config.write_text(
        config.read_text().replace('path = "/srv/tikv/txn-encrypted/master.key"', named)
    )
    full = windows()[0]
    assert counts(take(store, tmp_path / "r", full)) == {name: full[name] for name in COUNTS}


def seal_with_kms(path: Path) -> None:
    """Change a key dictionary's metadata to say that AWS KMS holds its master key."""
    content = pb.EncryptedContent.FromString(path.read_bytes()[16:])
    content.metadata["kms_vendor"] = b"aws"
    content.metadata["kms_ciphertext_key"] = b"sealed"
    sealed = content.SerializeToString()
    path.write_bytes(header(sealed, 1) + sealed)


@pytest.mark.parametrize("dictionaries", [True, False], ids=["dictionaries", "files"])
def test_bit_flips_and_truncation_never_give_a_wrong_backup(
    store: Path, key: Path, tmp_path: Path, dictionaries: bool
) -> None:
    rng = random.Random(ROUNDS)
    expected = reading(store, key)
    plain = decrypted(store, key, tmp_path / "plain")
    if dictionaries:
        paths = [store / "file.dict", store / "key.dict"]
    else:
        paths = [path for path in (store / "db").iterdir() if path.stat().st_size]
    refused = 0
    for _ in range(ROUNDS):
        path = rng.choice(sorted(paths))
        content = path.read_bytes()
        at = rng.randrange(len(content))
        damaged = bytearray(content[: at if rng.random() < 0.2 else len(content)])
        if len(damaged) == len(content):
            damaged[at] ^= 1 << rng.randrange(8)
        path.write_bytes(damaged)
        try:
            found = reading(store, key)
        except BkctlError:
            refused += 1
        else:
            # The newest log's end may be torn, as any store's may be.
            assert found in (expected, reading_alike(plain, path, content, bytes(damaged))), (
                path.name
            )
        path.write_bytes(content)
    assert refused > ROUNDS // 3


def reading(store: Path, key: Path | None) -> object:
    with Source(SourceOptions(store, master_key=key)) as source:
        database = open_database(source.db_dir, source.path)
        try:
            return records_of(database)
        finally:
            database.close()


def reading_alike(plain: Path, path: Path, content: bytes, damaged: bytes) -> object:
    """Read the decrypted store `plain` with the damage that turned `content` into `damaged`.

    Return None if bkctl refuses the store, or if it has no file with the name of `path`.
    """
    twin = plain / "db" / path.name
    if not twin.exists():
        return None
    whole = twin.read_bytes()
    pairs = zip(whole, content, damaged, strict=False)
    twin.write_bytes(bytes(byte ^ one ^ other for byte, one, other in pairs))
    try:
        return reading(plain, None)
    except BkctlError:
        return None
    finally:
        twin.write_bytes(whole)


class Stopping(Quiet):
    """A listener that suspends all workers and calls `look` after each of the first two ranges."""

    def __init__(self, look: Callable[[], None]) -> None:
        super().__init__(self._stop)
        self._look, self.looked = look, 0

    def _stop(self, event: str) -> None:
        if event != "range_done" or self.looked == 2:
            return
        self.looked += 1
        children = started()
        for child in children:
            os.kill(child, signal.SIGSTOP)
        try:
            self._look()
        finally:
            for child in children:
                os.kill(child, signal.SIGCONT)


def test_a_run_stopped_in_the_middle_shows_no_value_and_no_key(
    shown: Path, key: Path, tmp_path: Path
) -> None:
    work_dir, repository = tmp_path / "work", tmp_path / "r"
    work_dir.mkdir()
    values = [value for _, value, _ in acked_writes(NAME) if len(value) >= 16][::50]
    plain = decrypted(shown, key, tmp_path / "plain")
    assert files_with(values, plain)
    keys = [bytes.fromhex(key.read_text().strip()), *data_keys(shown, key)]
    secrets = [*values, *keys, *(secret.hex().encode() for secret in keys)]
    seen: set[str] = set()

    def look() -> None:
        for place in (work_dir, repository):
            seen.update(path.suffix for path in place.rglob("*") if path.is_file())
            assert files_with(secrets, place) == []

    window = windows()[0]
    asked = request(
        shown,
        repository,
        end_ts=window["end_ts"],
        end_key=bytes.fromhex(window["end_key"]),
        jobs=2,
        compression=Compression("none"),
        cipher=Cipher("aes256-ctr", bytes(range(32))),
    )
    asked = structs.replace(
        asked,
        source=SourceOptions(shown, work_dir, master_key=key),
        load_regions=lambda source: load_region_map("store", source, None),
    )
    listener = Stopping(look)
    report = take_backup(asked, listener)
    assert (report.status, report.total_kvs) == ("ok", window["total_kvs"])
    assert listener.looked == 2
    assert {".sst", ".log"} & seen == {".sst"}
    look()
    assert list(work_dir.iterdir()) == []


def files_with(secrets: list[bytes], folder: Path) -> list[Path]:
    """Return the files under `folder` that contain one of `secrets`, except links to memfds."""
    found = []
    for path in folder.rglob("*"):
        in_memory = path.is_symlink() and "memfd:" in os.path.realpath(path)
        if path.is_file() and not in_memory and any(s in path.read_bytes() for s in secrets):
            found.append(path)
    return found
