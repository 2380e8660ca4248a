"""Read the settings that affect how a store is read from TiKV's `last_tikv.toml`.

TiKV writes this file to its data directory at each start. Under API V1, `storage.enable-ttl`
shows whether values end with an expiry time; the StoreIdent record does not. For an encrypted
store, `security.encryption` locates the current and the previous master key.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any

from msgspec import Struct

from bkctl.codec.text import toml_text
from bkctl.errors import DamagedStoreError, SourceError, StoreReadError
from bkctl.process.files.reads import exists
from bkctl.process.files.small import read_small
from bkctl.process.host.host_errors import read_failure

NAME = "last_tikv.toml"
_MAX_BYTES = 4 << 20
_DEFAULT_LEVEL0_LIMIT = 20


class TikvConfig(Struct, frozen=True):
    """The settings that bkctl uses from a TiKV configuration file.

    - `path`: the configuration file.
    - `enable_ttl`: whether RawKV values end with an expiry time (`storage.enable-ttl`), or None if
      the file does not say, as a truncated one may not.
    - `data_dir`: the path under which TiKV used its data directory.
    - `master_keys`: the master key files for encryption at rest, the current one first.
    - `kms_vendor`, `kms_key`: the vendor and key ID of a master key that is held in a KMS.
    - `kms_region`, `kms_vault`: the AWS region or the URL of the Azure key vault that has that key.
    - `reserve_space`: the free bytes below which TiKV rejects writes, or None if unknown.
    - `capacity`: the bytes of its volume that TiKV may use, or 0 for all.
    - `pd_endpoints`: PD's addresses.
    - `tls_files`: the CA, certificate and key files for connecting to PD, or none without TLS.
    - `level0_limit`: the number of level 0 files at which flow control throttles writes.
    - `address`: the address that TiKV registers in PD (`server.advertise-addr`).
    - `has_titan`, `titan_dir`: `rocksdb.titan.enabled` and `rocksdb.titan.dirname`.
    - `raft_engine_dir`, `spill_dir`, `raftdb_dir`, `raftdb_wal_dir`: the places of the Raft log.
    - `wal_dir`: `rocksdb.wal-dir`.
    """

    path: Path
    enable_ttl: bool | None = None
    data_dir: str = ""
    master_keys: tuple[Path, ...] = ()
    kms_vendor: str = ""
    kms_key: str = ""
    kms_region: str = ""
    kms_vault: str = ""
    reserve_space: int | None = None
    capacity: int = 0
    pd_endpoints: tuple[str, ...] = ()
    tls_files: tuple[str, ...] = ()
    level0_limit: int = _DEFAULT_LEVEL0_LIMIT
    address: str = ""
    has_titan: bool = False
    titan_dir: str = ""
    raft_engine_dir: str = ""
    spill_dir: str = ""
    raftdb_dir: str = ""
    raftdb_wal_dir: str = ""
    wal_dir: str = ""

    def relocate(self, configured: str) -> Path:
        """Return a configured path, adjusted if it is in the data directory and that has moved."""
        path = Path(configured)
        if self.data_dir and path.is_relative_to(self.data_dir):
            return self.path.parent / path.relative_to(self.data_dir)
        return path

    def is_foreign(self, relocated: Path) -> bool:
        """Return whether a path may be another store's, because this one has moved without it."""
        here = Path(os.path.realpath(self.path.parent))
        is_inside = relocated.absolute().is_relative_to(self.path.parent.absolute())
        return not (is_inside or (self.data_dir and Path(os.path.realpath(self.data_dir)) == here))


def read_tikv_config(db_dir: Path, repairs: list[str] | None = None) -> TikvConfig | None:
    """Read `last_tikv.toml` from `db_dir` or its parent; return None if neither has it.

    A file without any of the settings, as a full disk leaves it, counts as missing. Raise an error
    if the file is invalid or unreadable. If the list `repairs` is given, add a message to it
    instead, and return None.
    """
    return read_config_in(db_dir.parent, repairs) or read_config_in(db_dir, repairs)


def read_config_in(folder: Path, repairs: list[str] | None = None) -> TikvConfig | None:
    """Read `last_tikv.toml` like `read_tikv_config`, but only from `folder`."""
    path = folder / NAME
    try:
        config = _parse(path) if exists(path) else None
        return None if config == TikvConfig(path) else config
    except (SourceError, StoreReadError):
        if repairs is None:
            raise
    message = f"{path}: the TiKV configuration cannot be read, and is ignored"
    if message not in repairs:
        repairs.append(message)
    return None


@lru_cache(maxsize=16)
def parse_settings(text: str) -> Mapping[str, Any]:
    """Parse the text of TiKV's `last_tikv.toml`; raise ValueError if it is invalid.

    The result is cached and must not be changed: several steps of opening a store need the file,
    which has some 800 lines.
    """
    return toml_text.loads(text)


def _parse(path: Path) -> TikvConfig:
    try:
        text = read_small(path, _MAX_BYTES).decode()
        document = parse_settings(text)
    except OSError as e:
        raise read_failure(f"{path}: the TiKV configuration", e) from None
    except (ValueError, RecursionError):
        raise DamagedStoreError(
            f"{path}: the TiKV configuration is not valid TOML; move the file away, and specify "
            "--api-version for a RawKV store, --master-key for an encrypted store, and --raft-dir "
            "for a Raft log outside the data directory"
        ) from None
    storage = _table(document, "storage")
    security = _table(document, "security")
    encryption = _table(security, "encryption")
    tls_files = tuple(_text(security, name) for name in ("ca-path", "cert-path", "key-path"))
    keys = [_table(encryption, name) for name in ("master-key", "previous-master-key")]
    files = [_text(key, "path") for key in keys if key.get("type") == "file"]
    kms = next((key for key in keys if key.get("type") == "kms"), {})
    level0_limit = _table(storage, "flow-control").get("l0-files-threshold")
    enable_ttl = storage.get("enable-ttl")
    titan = _table(_table(document, "rocksdb"), "titan")
    return TikvConfig(
        path,
        enable_ttl if isinstance(enable_ttl, bool) else None,
        _text(storage, "data-dir"),
        tuple(Path(name) for name in files if os.path.isabs(name)),
        _text(kms, "vendor"),
        _text(kms, "key-id"),
        _text(kms, "region"),
        _text(_table(kms, "azure"), "keyvault-url"),
        _size(storage, "reserve-space"),
        _size(_table(document, "raftstore"), "capacity") or 0,
        _texts(_table(document, "pd"), "endpoints"),
        tls_files if all(tls_files) else (),
        level0_limit if isinstance(level0_limit, int) else _DEFAULT_LEVEL0_LIMIT,
        _text(_table(document, "server"), "advertise-addr"),
        titan.get("enabled") is True,
        _text(titan, "dirname"),
        _text(_table(document, "raft-engine"), "dir"),
        _text(_table(document, "raft-engine"), "spill-dir"),
        _text(_table(document, "raftstore"), "raftdb-path"),
        _text(_table(document, "raftdb"), "wal-dir"),
        _text(_table(document, "rocksdb"), "wal-dir"),
    )


def _size(table: dict[str, Any], name: str) -> int | None:
    """Parse one of TiKV's sizes, in which KB is a power of 1024 too; return None if invalid."""
    match = re.fullmatch(r"(\d{1,20}(?:\.\d+)?) *([KMGTP]?)i?B?", str(table.get(name)).strip())
    return None if match is None else int(float(match[1]) * 1024 ** " KMGTP".index(match[2] or " "))


def _table(table: Mapping[str, Any], name: str) -> dict[str, Any]:
    found = table.get(name)
    return found if isinstance(found, dict) else {}


def _text(table: dict[str, Any], name: str) -> str:
    found = table.get(name)
    return found if isinstance(found, str) else ""


def _texts(table: dict[str, Any], name: str) -> tuple[str, ...]:
    found = table.get(name)
    return tuple(each for each in found if isinstance(each, str)) if isinstance(found, list) else ()
