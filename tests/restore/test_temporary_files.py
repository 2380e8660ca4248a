"""Tests that the temporary files of an encrypted backup are not readable while they are in use."""

from __future__ import annotations

import random
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from bkctl.codec.encryption.cipher import Cipher, random_cipher
from bkctl.errors import UsageError
from bkctl.history.scratch import scratch_database
from bkctl.pitr.log.backup import open_log
from bkctl.pitr.log.keys import LogKeys
from bkctl.pitr.replay.backup import ReplayRequest, replaying, select_keys
from bkctl.repository.read.chain_reader import BackupChoice
from bkctl.restore.cluster.checkpoint import CheckpointSubject, open_checkpoint
from bkctl.sst.format.footer import is_magic
from bkctl.storage.local import LocalStorage
from bkctl.storage.url import StorageSpec, open_storage, parse_storage
from bkctl.storage.wrapping import WrappedStorage
from tests.storage.clouds import Endpoints, url_of
from tests.support.br.log_writer import LogWriter
from tests.support.br.table_backups import row_key as logged_key
from tests.support.console import Outcome, bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.importing import ImportService
from tests.support.fake_cluster.sql import SqlServer
from tests.support.inline_execution import inline
from tests.support.pitr.scenes import END_TS, FULL, PLAIN, Scene, entry
from tests.tidb.living import LivingTidb
from tests.tidb.made import Json, number, row_key
from tests.tidb.stores import opened

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]

KEY = "--crypter.method", "aes128-ctr", "--crypter.key", "07" * 16
TABLE = "table_with_a_secret_name"
VALUES = [random.Random(n).randbytes(20 + 20 * n).hex().encode() for n in range(10)]
SECRETS = [TABLE.encode(), *(each[:32] for each in VALUES)]


class Made(NamedTuple):
    """A repository with the encrypted full backups `old` and `new` of one table."""

    repository: Path
    table: Json
    times: tuple[int, int]

    def key(self, handle: int) -> bytes:
        return row_key(self.table["id"], number(handle))


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Made:
    folder = tmp_path_factory.mktemp("encrypted")
    store, tidb = opened(folder / "store")
    with store:
        tidb.create_database("shop")
        table, times = tidb.create_table("shop", TABLE), []
        for handle, value in enumerate(VALUES):
            tidb.insert(table["id"], handle, value)
            if handle >= len(VALUES) - 2:
                times.append(tidb.mark())
        store.set_regions([(2, b"", b"", 1)])
    for name, end_ts in zip(("old", "new"), times, strict=True):
        places = "--db", folder / "store", "--storage", folder / "backups"
        with inline():
            done = bkctl("backup", *places, "--name", name, "--end-ts", end_ts, *KEY)
        assert done.code == 0, done.stderr
    return Made(folder / "backups", table, (times[0], times[1]))


class Watch:
    """Looks at the files in a work directory, as a kill at that moment would leave them."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self.folder, self.seen, self.readable = folder, set[str](), set[str]()

    def look(self) -> None:
        for path in self.folder.rglob("*"):
            with suppress(FileNotFoundError, IsADirectoryError):
                # A link leads to a file in memory.
                content = b"" if path.is_symlink() else path.read_bytes()
                self.seen.add(path.suffix or path.name)
                if is_magic(content[-8:]) or any(each in content for each in SECRETS):
                    self.readable.add(path.name)

    def run(self, *words: object) -> Outcome:
        state = {"XDG_STATE_HOME": str(self.folder)}
        return bkctl(*words, "--work-dir", self.folder, *KEY, env=state)


@pytest.fixture
def watch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Watch]:
    """Look before each upload to a store or a bucket, and fail if anything was readable."""
    watch = Watch(tmp_path / "work")

    def look_before(owner: type, name: str) -> None:
        call = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *given: watch.look() or call(*given))

    look_before(ImportService, "Upload")
    look_before(WrappedStorage, "save_file")
    look_before(WrappedStorage, "save_files")
    yield watch
    assert watch.seen
    assert not watch.readable


def handles_in(*stored: bytes) -> list[int]:
    return [n for n, value in enumerate(VALUES) if any(value in each for each in stored)]


def test_fetched_trimmed_and_split_files(made: Made, watch: Watch, tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=1, bounds=[made.key(3), made.key(7)]) as cluster:
        source = "new", "--storage", made.repository, "--end-key", made.key(9).hex()
        done = watch.run("restore", *source, "--pd", cluster.pd_address, "--verify")
        assert done.code == 0, done.stderr
        assert handles_in(*cluster.contents().values()) == list(range(9))
    assert {".part", ".cut"} <= watch.seen


def test_rewritten_tables(made: Made, watch: Watch, tmp_path: Path) -> None:
    opened(tmp_path / "store-1")[0].close()
    with Cluster(tmp_path, stores=1) as cluster:
        with SqlServer(LivingTidb(cluster, [made.table]).answer) as sql:
            target = "--pd", cluster.pd_address, "--tidb", sql.address
            done = watch.run("restore", "new", "--storage", made.repository, *target)
        assert done.code == 0, done.stderr
        assert handles_in(*cluster.contents().values()) == list(range(10))
    assert ".sst" in watch.seen


def test_repaired_and_filled_files(made: Made, watch: Watch, tmp_path: Path) -> None:
    repository = shutil.copytree(made.repository, tmp_path / "damaged")
    for each in repository.glob("new/*default.sst"):
        each.unlink()
    with Cluster(tmp_path, stores=1) as cluster:
        source = "new", "--storage", repository, "--skip-damaged", "--fill-from", "old"
        done = watch.run("restore", *source, "--pd", cluster.pd_address)
        assert done.code == 8, done.stderr
        assert handles_in(*cluster.contents().values()) == list(range(9))
    assert {".keys", "backupmeta"} <= watch.seen


def test_an_altered_file_is_refused_even_without_the_file_check(made: Made, tmp_path: Path) -> None:
    repository = shutil.copytree(made.repository, tmp_path / "altered")
    for path in repository.glob("new/*default.sst"):
        stored = path.read_bytes()
        path.write_bytes(bytes([stored[0] ^ 1]) + stored[1:])
    target = "--to", tmp_path / "store", "--skip-file-check"
    done = bkctl("restore", "new", "--storage", repository, *target, *KEY)
    assert (done.code, "SHA-256" in done.stdout + done.stderr) == (5, True), done.stderr


@pytest.mark.xdist_group("object-stores")
@pytest.mark.parametrize("command", ["export", "changes"])
def test_files_that_await_their_upload(
    made: Made, watch: Watch, endpoints: Endpoints, command: str
) -> None:
    url = url_of("s3", endpoints["s3"], f"temporary-files-{command}")
    times = "--start-ts", made.times[0], "--end-ts", made.times[1]
    source = "--storage", made.repository, *(("new",) if command == "export" else times)
    done = watch.run(command, *source, "--to", url, "--format", "csv")
    assert done.code == 0, done.stderr
    with open_storage(parse_storage(url)) as storage:
        stored = [storage.read(each.name) for each in storage.list()]
    assert handles_in(*stored) == (list(range(10)) if command == "export" else [9])


def test_the_replay_of_an_encrypted_log(watch: Watch, tmp_path: Path) -> None:
    Scene(tmp_path)
    writer = LogWriter(tmp_path / "encrypted", 5, key=bytes(32))
    writer.put(logged_key(FULL, 50), b"new", 11, 12)
    writer.put(entry(FULL, 50), b"0", 11, 12)
    writer.put(logged_key(PLAIN, 2), VALUES[9], 19, 20)
    log = open_log(LocalStorage(writer.finish(END_TS)), LogKeys(bytes(32)))
    base = BackupChoice(StorageSpec("local", str(tmp_path / "repo")), "base")
    request, hashes = ReplayRequest(base, select_keys(None), work_dir=watch.folder), []
    for _ in range(2):
        with replaying(request, log) as done, open_storage(done.storage) as storage:
            watch.look()
            chain = BackupChoice(done.storage, done.name).open(storage)
            assert dict(chain.pairs(b"", b""))[logged_key(PLAIN, 2)] == VALUES[9]
            hashes.append([file.sha256 for file in chain.newest[1].files])
    # A resumed restore recognizes its checkpoint by these hashes.
    assert hashes[0] == hashes[1] != []


def test_a_checkpoint_is_read_only_with_its_key(watch: Watch) -> None:
    def checkpoint(cipher: Cipher | None):
        place, subject = parse_storage(str(watch.folder)), CheckpointSubject(1, "a backup")
        return open_checkpoint(place, "0" * 16, subject, str, print, resumes=True, cipher=cipher)

    with checkpoint(cipher := random_cipher()) as first:
        first.begin(TABLE)
    watch.look()
    with checkpoint(cipher) as resumed:
        assert resumed.state == TABLE
    for other in (None, random_cipher()):
        with pytest.raises(UsageError, match="cannot read the restore check"), checkpoint(other):
            pass


def test_the_database_of_an_undo_has_no_name(watch: Watch) -> None:
    with scratch_database(watch.folder) as database:
        database.executescript("PRAGMA cache_size = 1; CREATE TABLE rows (value)")
        database.executemany("INSERT INTO rows VALUES (?)", [(VALUES[9],)] * 1000)
        database.commit()
        watch.look()
