"""Load a store's master key from the file specified by the user or in TiKV's configuration.

A key file holds 32 bytes as 64 hexadecimal digits and a newline, the format of TiKV's
`[security.encryption.master-key]` with type "file". The previous-master-key is also tried: after a
key rotation, a store stays encrypted with it until TiKV is restarted.

Keys never appear in errors or in a repr.
"""

from __future__ import annotations

import stat
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from bkctl.errors import SourceError
from bkctl.process.files.small import read_small
from bkctl.store.datadir.tikv_config import TikvConfig

KEY_SIZE = 32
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
    try:
        content = read_small(path, _MAX_FILE)
        mode = path.stat().st_mode
    except OSError as e:
        raise SourceError(f"{path}: the master key cannot be read ({e.strerror})") from None
    try:
        key = bytes.fromhex(content.decode("ascii").strip())
    except ValueError:
        key = b""
    if len(key) != KEY_SIZE:
        raise SourceError(
            f"{path}: invalid master key file: expected {2 * KEY_SIZE} hexadecimal digits, the "
            "format that TiKV uses"
        )
    if mode & (stat.S_IROTH | stat.S_IWOTH):
        warn(
            f"{path}: other users can read or change this master key file; restrict it with "
            "chmod o="
        )
    return MasterKey(path, key)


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
        found = [path for path in named if path.exists()]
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

    def kms_name(self, vendor: str) -> str:
        """Return the KMS vendor and, if known, the key ID, for use in messages."""
        config = self._config
        if config is not None and config.kms_key:
            return f"{config.kms_vendor or vendor or 'vendor unknown'}, key {config.kms_key}"
        return vendor or "vendor unknown"
