"""Build and read the two files that describe an encrypted backup to a reader without the key.

    backupmeta.files   a BackupMeta with times, IDs, and each stored file's name, size and SHA-256
    report.json        the report's times, IDs, counts and flags, and one sealed field

Both are built from lists of allowed fields, so that a new field is secret unless it is added here.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.encryption.iv import IV_SIZE, META_MARK
from bkctl.codec.proto import backup_pb2
from bkctl.keys import ALL_KEYS
from bkctl.repository.backup_dir.report import RangeError, Report
from bkctl.repository.backup_dir.report_confirmation import Confirmation
from bkctl.repository.backup_dir.report_file import (
    ENCRYPTED_SEAL,
    MOST_HEAD_ENTRIES,
    SEALED_FIELD,
    encode_report,
    head_of,
)
from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
from bkctl.repository.backupmeta.meta import BackupFile, BackupMeta, encode_meta
from bkctl.repository.backupmeta.schema_message import SchemaEntry
from bkctl.repository.backupmeta.stream_parser import Sink
from bkctl.repository.backupmeta.table_meta import IndexObject, TableNotes
from bkctl.storage.stored import StoredObject
from bkctl.user_data import unmarked_json

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

_HIDDEN = "specify the backup's key for the details"
# It says that a file is encrypted, and decrypts nothing.
_NO_IV = META_MARK.ljust(IV_SIZE, b"\0")
_PUBLIC_FIELDS = (
    *("name", "status", "mode", "start_ts", "end_ts", "store_id", "cluster_id", "ranges", "files"),
    *("total_kvs", "total_bytes", "size", "seconds", "started_at", "codec", "resumed", "base"),
    *("base_end_ts", "base_sha256", "merged_from", "merged_sha256", "complete_through", "stopped"),
    *("minority", "unknown", "held_back_bytes", "series", "backupmeta_sha256", "files_sha256"),
    *("series_peers", "key_since", "has_holes"),
)
_RANGE_LISTS = frozenset({"covered", "uncovered", "gaps", "lost", "uncertain"})
_LINE = 4096
_SECRET_START = json.dumps(['{\n  "format": ']).encode()[:-2]
_NOT_BOUND = ("format", "min_format", "head_sha256", "sha256")


class Listing(Struct, frozen=True):
    """The sealed field of report.json: the head of the true report, and the run's backup.lock.

    The head `has_ranges` unless one of the lists of key ranges was too long for it.
    """

    report: Report
    claim: bytes
    has_ranges: bool


def encode_public_meta(meta: BackupMeta, metadata_files: Iterable[IndexObject]) -> bytes:
    """Return backupmeta.files. It lists the `metadata_files` without a column family."""
    blank = BackupFile("", b"", b"", b"", 0, 0, 0, 0, 0, "", 0)
    data_files = (
        replace(
            blank,
            name=each.name,
            sha256=each.sha256,
            size=each.size,
            cf=each.cf,
            total_kvs=each.total_kvs,
            total_bytes=each.total_bytes,
            cipher_iv=_NO_IV,
        )
        for each in meta.files
    )
    others = (replace(blank, name=e.name, sha256=e.sha256, size=e.size) for e in metadata_files)
    public = BackupMeta(
        cluster_id=meta.cluster_id,
        cluster_version="",
        files=(*data_files, *others),
        start_version=meta.start_version,
        end_version=meta.end_version,
        is_raw_kv=meta.is_raw_kv,
        api_version=meta.api_version,
        backup_size=meta.backup_size,
        br_version=meta.br_version,
        is_txn_kv=meta.is_txn_kv,
        tables=meta.tables and TableNotes(new_collations=meta.tables.new_collations),
        is_partial=meta.is_partial,
    )
    return encode_meta(public)


def split_public_meta(meta: BackupMeta) -> tuple[BackupMeta, tuple[IndexObject, ...]]:
    """Return the contents of backupmeta.files without the metadata files, and those files."""
    others = tuple(IndexObject(e.name, e.sha256, e.size) for e in meta.files if not e.cf)
    data_files = tuple(each for each in meta.files if each.cf)
    return replace(meta, files=data_files, tables=None), others


class DataFilesOnly:
    """Passes the data files in backupmeta.files on to another receiver."""

    def __init__(self, sink: Sink) -> None:
        self._sink = sink

    def is_new(self, name: str) -> bool:
        return self._sink.is_new(name)

    def add_file(self, file: backup_pb2.File, index: int = 0) -> None:
        if file.cf:
            self._sink.add_file(file, index)

    def add_raw_range(self, raw_range: backup_pb2.RawRange) -> None:
        """Ignore a key range, which is never public."""

    def add_object(self, entry: backup_pb2.File, index: int) -> None:
        """Ignore an index, which the file does not have."""

    def add_schema(self, entry: SchemaEntry) -> None:
        """Ignore a schema, which is never public."""


class MetadataFilesOnly(DataFilesOnly):
    """Collects the other files in backupmeta.files, without keeping the data files in memory."""

    def __init__(self) -> None:
        self.found: list[IndexObject] = []

    def is_new(self, name: str) -> bool:
        return True

    def add_file(self, file: backup_pb2.File, index: int = 0) -> None:
        if not file.cf:
            self.found.append(IndexObject(file.name, file.sha256, file.size))


def encode_public_report(report: Report, claim: bytes, cipher: Cipher) -> bytes:
    """Return report.json for an encrypted backup, with its `Listing` sealed."""
    document = unmarked_json(_public_report(report).to_json_dict())
    errors = report.errors[:MOST_HEAD_ENTRIES]
    short = replace(report, replicas=(), contents=(), errors=errors).to_json()
    secret = json.dumps([head_of(short).decode()[:-2] + "}", claim.decode()]).encode()
    text = base64.b64encode(cipher.seal(secret, _context(document))).decode()
    lines = [text[at : at + _LINE] for at in range(0, len(text), _LINE)]
    return encode_report(document | {SEALED_FIELD: lines}, ENCRYPTED_SEAL)


def open_listing(data: bytes, cipher: Cipher, where: str) -> Listing | None:
    """Return the sealed field of a report.json, or None unless all its fields are authentic."""
    try:
        document = json.loads(data)
        sealed = base64.b64decode("".join(document.pop(SEALED_FIELD)))
        context = _context({name: document[name] for name in document.keys() - _NOT_BOUND})
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError):
        return None
    if (secret := cipher.unseal(sealed, context)) is None:
        return None
    head, claim = json.loads(secret)
    report = Report.read(StoredObject.of_bytes(head.encode()).stream(), where)
    unsealed = {name: tuple(document.get(name, ())) for name in ("notes", "minority")}
    has_ranges = document.keys() & _RANGE_LISTS <= json.loads(head).keys()
    return Listing(replace(report, **unsealed), claim.encode(), has_ranges)


def is_sealed_by(data: bytes, cipher: Cipher) -> bool:
    """Return whether this key has sealed a report.json, even if its fields were altered since."""
    try:
        sealed = base64.b64decode("".join(json.loads(data)[SEALED_FIELD]))
    except (ValueError, TypeError, KeyError, RecursionError):
        return False
    return cipher.has_sealed(sealed, _SECRET_START)


def _context(document: dict[str, Any]) -> bytes:
    return b"report.json " + json.dumps(document, sort_keys=True).encode()


def _public_report(report: Report) -> Report:
    """Return the public fields. One entry without keys stands for each list of problems."""
    some = (UncoveredKeys(ALL_KEYS.span, 0, _HIDDEN),)
    return Report(
        **{name: getattr(report, name) for name in _PUBLIC_FIELDS},
        is_public=True,
        sequences=report.store_sequences,
        covered=(),
        uncovered=some if report.uncovered else (),
        lost=some if report.lost else (),
        uncertain=some if report.uncertain else (),
        gaps=(ALL_KEYS.span,) if report.gaps else (),
        errors=tuple(RangeError(0, b"", b"", each.kind, _HIDDEN) for each in report.errors[:1]),
        notes=(report.later_commits,) if report.later_commits else (),
        confirmation=report.confirmation and _public_confirmation(report.confirmation),
    )


def _public_confirmation(true: Confirmation) -> Confirmation:
    return Confirmation(
        share=true.share,
        changes_share=true.changes_share,
        not_compared=true.not_compared,
        reason=true.reason and _HIDDEN,
        difference=true.difference and f"its data differs from TiKV's; {_HIDDEN}",
        repaired=true.repaired,
        ends_chain=true.ends_chain,
        doubts_bases=true.doubts_bases,
        sampled_pairs=true.sampled_pairs,
        sample_failure=true.sample_failure and _HIDDEN,
        is_undecided=true.is_undecided,
        has_backlog=true.has_backlog,
    )
