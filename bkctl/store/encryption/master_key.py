"""Load a store's master key from the file specified by the user or in TiKV's configuration.

A key file holds 32 bytes as 64 hexadecimal digits and a newline, the format of TiKV's
`[security.encryption.master-key]` with type "file". The previous-master-key is also tried: after a
key rotation, a store stays encrypted with it until TiKV is restarted.

If the master key is in a KMS, the specified file holds the unwrapped data key instead (`kms`).

Keys never appear in errors or in a repr.
"""

from __future__ import annotations

import re
import stat
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from bkctl.errors import SourceError
from bkctl.process.files.reads import exists
from bkctl.process.files.small import read_small
from bkctl.process.host.host_errors import read_failure
from bkctl.store.datadir.tikv_config import TikvConfig
from bkctl.store.encryption.kms import KEY_SIZE, parse_data_key, unwrap_advice

_MAX_FILE = 4096

Warn = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class MasterKey:
    """A master key and the path of its file; its repr never shows the key."""

    path: Path
    key: bytes = field(repr=False)


def read_master_key(path: Path, warn: Warn) -> MasterKey:
    """Read a master key file, calling `warn` if other users can read or write it.

    Raise SourceError if the file is unreadable or invalid; the error never shows its contents.
    """
    content, mode = _read_file(path, "master key")
    try:
        key = bytes.fromhex(content.decode("ascii").strip())
    except ValueError:
        key = b""
    if len(key) != KEY_SIZE:
        raise SourceError(
            f"{path}: invalid master key file: expected {2 * KEY_SIZE} hexadecimal digits, the "
            "format that TiKV uses; specify the file that security.encryption.master-key.path "
            "names in TiKV's configuration"
        )
    _check_mode(path, mode, "master key", warn)
    return MasterKey(path, key)


def read_data_key(path: Path, warn: Warn) -> MasterKey:
    """Read a file with a data key that a KMS has unwrapped; otherwise like `read_master_key`."""
    content, mode = _read_file(path, "data key")
    key = parse_data_key(content)
    if key is None:
        raise SourceError(
            f"{path}: invalid data key file: expected the {KEY_SIZE} bytes that the KMS returns, "
            "as raw bytes, in hexadecimal or in Base64. Run bkctl without the key to see the "
            "command that unwraps it"
        )
    _check_mode(path, mode, "data key", warn)
    return MasterKey(path, key)


def _read_file(path: Path, what: str) -> tuple[bytes, int]:
    try:
        return read_small(path, _MAX_FILE), path.stat().st_mode
    except OSError as e:
        if _looks_like_key(str(path)):
            raise SourceError(
                f"the {what} file cannot be read ({e.strerror}); its name looks like a key, so "
                "it is not shown. Save the key in a file, and specify that file"
            ) from None
        raise read_failure(f"{path}: the {what}", e) from None


def _looks_like_key(name: str) -> bool:
    """Return whether a file name is a key in hexadecimal, or in Base64 with its padding."""
    # A path drops repeated slashes, so the Base64 form can be shorter than 44 characters.
    return re.fullmatch(r"(0x)?[0-9a-fA-F]{64}|[\w+/-]{32,43}=", name) is not None


def _check_mode(path: Path, mode: int, what: str, warn: Warn) -> None:
    if mode & (stat.S_IROTH | stat.S_IWOTH):
        warn(f"{path}: other users can read or change this {what} file; restrict it with chmod o=")


class MasterKeys:
    """The candidate master keys for decrypting a store's key dictionary."""

    def __init__(self, given: Path | None, config: TikvConfig | None, warn: Warn) -> None:
        """Choose where to look for the master key of a store that is encrypted at rest.

        `given` is the key file that the user specified. If it is None, the key files named in
        TiKV's configuration `config` are used. `warn` is called if a key file has unsafe
        permissions.
        """
        self._given, self._config, self._warn = given, config, warn

    def load(self, encrypted: Path) -> list[MasterKey]:
        """Read and return the master keys: the one that the user specified, or else TiKV's own.

        Raise SourceError if no master key file is found. The error names `encrypted`, the path of
        the file that needs a master key.
        """
        if self._given is not None:
            return [read_master_key(self._given, self._warn)]
        named = () if self._config is None else self._config.master_keys
        found = [path for path in named if exists(path)]
        if found:
            return [read_master_key(path, self._warn) for path in found]
        where = ""
        if named and self._config is not None:
            names = " and ".join(map(str, named))
            where = f" ({self._config.path} names {names}, not found on this machine)"
        raise SourceError(
            f"{encrypted}: the store is encrypted at rest; specify its master key with "
            f"--master-key FILE{where}"
        )

    def load_unwrapped(self) -> list[MasterKey]:
        """Return the data key that the user specified for a store with a KMS, if there is one."""
        return [] if self._given is None else [read_data_key(self._given, self._warn)]

    def kms_error(self, encrypted: Path, vendor: str, wrapped: bytes) -> SourceError:
        """Return the error for a missing or wrong data key, with the command that yields it."""
        wrong = "" if self._given is None else ", and no specified key file has its data key"
        return SourceError(
            f"{encrypted}: cannot decrypt the file: its master key is held in a KMS "
            f"({self._kms_name(vendor)}){wrong}; "
            f"{unwrap_advice(vendor, wrapped, self._config, encrypted)}"
        )

    def _kms_name(self, vendor: str) -> str:
        """Return the KMS vendor and, if known, the key ID, for use in messages."""
        config = self._config
        if config is not None and config.kms_key:
            return f"{config.kms_vendor or vendor or 'vendor unknown'}, key {config.kms_key}"
        return vendor or "vendor unknown"
