"""The metadata of an encrypted backup is secret, and no change to it goes unnoticed."""

import random
import shutil

import pytest
from msgspec.structs import replace

from bkctl.backup.publish import br_schemas
from bkctl.codec.encryption.cipher import Cipher
from bkctl.codec.proto import backup_pb2
from bkctl.codec.stream import CHUNK
from bkctl.errors import CorruptionError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.schema_entries import schema_entries
from bkctl.repository.backupmeta.authenticated_meta import (
    Attachments,
    ForgedError,
    Trust,
    authenticate,
    encrypt_meta,
)
from bkctl.repository.backupmeta.encrypted_meta import EncryptedMetaError
from bkctl.repository.backupmeta.table_meta import MetaWriter
from bkctl.storage.stored import StoredObject
from bkctl.storage.url import open_storage, parse_storage
from tests.support.console import bkctl
from tests.support.stored_report import report_fields, sealed
from tests.system.compatibility.stored import RELEASES, Stored

pytestmark = pytest.mark.usefixtures("one_process")
CIPHER, OTHER = (Cipher("aes256-ctr", bytes([byte]) * 32) for byte in (1, 2))
KEY, OTHER_KEY = (
    ("--crypter.method", each.method, "--crypter.key", each.key.hex()) for each in (CIPHER, OTHER)
)
METADATA = "backupmeta", "backupmeta.report", "backupmeta.schema.*", "backupmeta.datafile.*"
PUBLIC = "backupmeta.files", "report.json"


@pytest.fixture
def repository(tmp_path, monkeypatch):
    """Return a repository whose encrypted backup `b` has index files."""
    monkeypatch.setattr(br_schemas, "MetaWriter", lambda write, _: MetaWriter(write, 1))
    done = Stored(RELEASES[0], tmp_path).backup(tmp_path / "repo", "b", "third", *KEY)
    assert done.code == 0, done.stderr
    return tmp_path / "repo"


def opened(repository, cipher, **options):
    return open_storage(replace(parse_storage(str(repository)), meta_cipher=cipher, **options))


def rewrite(path, data):
    path.unlink()
    path.write_bytes(data)


def flip(path, at):
    data = bytearray(path.read_bytes())
    data[at] ^= 1
    rewrite(path, data)


def test_the_public_view_has_the_figures_but_no_keys(repository):
    with opened(repository, CIPHER) as storage:
        full, public = BackupDir(storage, "b"), BackupDir(storage, "b").without_key()
        assert (full.trust(), public.trust()) == (Trust.AUTHENTICATED, Trust.PUBLIC)
        true, shown = full.load_meta(), public.load_meta()
        assert true.sha256 == shown.sha256 == public.read_report().backupmeta_sha256
        assert set(true.index_names) == set(shown.index_names)
        assert {(e.name, e.sha256) for e in true.meta.files} == {
            (e.name, e.sha256) for e in shown.meta.files
        }
        assert full.read_report().covered == full.read_listing().report.covered != ()
        assert (public.read_report().covered, public.read_report().crc64xor) == ((), 0)
        assert list(schema_entries(full))
        with pytest.raises(EncryptedMetaError, match="specify its key"):
            list(schema_entries(public))
    secrets = [b"db_name", *(e.cipher_iv for e in true.meta.files)]
    secrets += [e.start_key for e in true.meta.files if len(e.start_key) > 8]
    for path in (repository / "b").iterdir():
        data = path.read_bytes()
        for secret in secrets:
            assert secret not in data
            assert secret.hex().encode() not in data.lower()


@pytest.mark.thorough
@pytest.mark.parametrize("pattern", [*METADATA, *PUBLIC])
def test_verify_finds_a_changed_or_missing_file_with_and_without_the_key(repository, pattern):
    path = min((repository / "b").glob(pattern))
    data = path.read_bytes()
    flipped = bytearray(data)
    flipped[len(data) // 2] ^= 1
    for changed in (flipped, data[:-9], None)[: 2 if pattern == "backupmeta" else 3]:
        path.unlink() if changed is None else rewrite(path, changed)
        for key in (KEY, ()):
            shutil.rmtree(repository / ".bkctl-checks", ignore_errors=True)
            assert bkctl("verify", "b", "--storage", repository, *key).code == 5


def test_every_part_of_backupmeta_is_authenticated(repository):
    path = repository / "b/backupmeta"
    size = path.stat().st_size
    with opened(repository, CIPHER) as storage:
        for at in (*range(170), *random.Random(1).sample(range(size), 50), size - 1):
            flip(path, at)
            with pytest.raises(CorruptionError):
                BackupDir(storage, "b").load_meta()
            flip(path, at)
        assert BackupDir(storage, "b").load_meta().trust is Trust.AUTHENTICATED


def test_a_public_report_with_recomputed_hashes_is_found_with_the_key(repository):
    path = repository / "b/report.json"
    rewrite(path, sealed(report_fields(path.read_text()) | {"base": "other"}).encode())
    with opened(repository, CIPHER) as storage:
        assert BackupDir(storage, "b").read_listing() is None
        assert BackupDir(storage, "b").read_report().base == ""
    assert bkctl("verify", "b", "--storage", repository, *KEY).code == 5


def test_a_restore_needs_no_public_file(repository, tmp_path):
    for name in (*PUBLIC, "backup.lock"):
        (repository / "b" / name).unlink()
    done = bkctl("restore", "b", "--storage", repository, "--to", tmp_path / "out", *KEY)
    assert done.code == 0, done.stderr


def test_backupmeta_has_no_field_that_br_does_not_know(tmp_path):
    assert Stored(RELEASES[0], tmp_path).backup(tmp_path / "repo", "b", "third", *KEY).code == 0
    data = (tmp_path / "repo/b/backupmeta").read_bytes()
    seen = backup_pb2.BackupMeta.FromString(CIPHER.meta_at(data[:16], 0).update(data[16:]))
    files = *seen.files, *seen.raw_range_index.data_files
    assert (seen.ddls, {file.chunk_tags for file in files}) == (b"[]", {b""})
    with opened(tmp_path / "repo", CIPHER) as storage:
        assert all(file.chunk_tags for file in BackupDir(storage, "b").read_meta().files)


def test_another_key_is_no_corruption(repository):
    with opened(repository, OTHER) as storage, pytest.raises(EncryptedMetaError):
        BackupDir(storage, "b").load_meta()


@pytest.mark.thorough
@pytest.mark.parametrize("key", [KEY, OTHER_KEY, ()])
def test_copy_needs_no_key(repository, tmp_path, key):
    done = bkctl("copy", repository, tmp_path / "copy", *key)
    assert done.code == 0, done.stderr
    own, copied = (
        {path.name: path.read_bytes() for path in (place / "b").iterdir()}
        for place in (repository, tmp_path / "copy")
    )
    assert own == copied
    assert bkctl("verify", "b", "--storage", tmp_path / "copy").code == 0
    assert bkctl("show", "b", "--storage", tmp_path / "copy").code == 0
    assert bkctl("verify", "b", "--storage", tmp_path / "copy", "--level", "deep").code == 2


def test_the_iv_of_backupmeta_decrypts_no_other_file(repository):
    iv = (repository / "b/backupmeta").read_bytes()[:16]
    with pytest.raises(ValueError, match="that of a backupmeta"):
        CIPHER.at(iv, 0)
    with opened(repository, CIPHER) as storage, pytest.raises(ForgedError):
        BackupDir(storage, "b").open_index("backupmeta", iv).__enter__()


@pytest.mark.parametrize("at", [100, -100])
def test_only_the_authentic_head_of_a_corrupt_report_is_salvaged(repository, at):
    with opened(repository, CIPHER, salvages_reports=True) as storage:
        true = BackupDir(storage, "b").read_report()
        flip(path := repository / "b/backupmeta.report", at)
        found = BackupDir(storage, "b").read_report()
        assert (found.is_salvaged, found.covered, found.uncertain) == (True, true.covered, ())
        with BackupDir(storage, "b").open_index("backupmeta") as stored:
            iv = authenticate(stored, CIPHER, "").attached.report_iv
        rewrite(path, CIPHER.at(iv, 0).update(replace(true, end_ts=1).to_json()))
        assert BackupDir(storage, "b").read_report().end_ts == true.end_ts
        (repository / "b/report.json").unlink()
        with pytest.raises(ForgedError):
            BackupDir(storage, "b").read_report()


def test_a_large_backupmeta_that_changes_after_its_check_is_not_used():
    message = backup_pb2.BackupMeta(ddls=random.Random(1).randbytes(4 * CHUNK)).SerializeToString()
    attached = Attachments(bytes(16), bytes(32), bytes(32), b"{}" * 200)
    data = bytearray(encrypt_meta(message, attached, CIPHER))
    stored = StoredObject(lambda at, length: bytes(data[at : at + length]), len(data))
    found = authenticate(stored, CIPHER, "b")
    assert (found.message.read_at(0, len(message)), found.attached) == (message, attached)
    data[CHUNK + 5000] ^= 1
    with pytest.raises(CorruptionError, match="changed while"):
        found.message.read_at(CHUNK, 10)
