"""Declare the options that locate and decrypt a br log backup."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from bkctl.commands.framework.command_line import KEY_FILE, SECRET
from bkctl.commands.framework.declare import only_if_given, option
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.commands.parsing.storage_url import parse_storage_option
from bkctl.errors import UsageError
from bkctl.ui.terminal import log

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher
    from bkctl.pitr.log.backup import LogBackup
    from bkctl.pitr.log.keys import LogKeys
    from bkctl.storage.url import StorageSpec


# A configured log would silently turn the restore of a named backup into one of a later time.
LogUrl = Annotated[
    str | None,
    typer.Option(
        "--log",
        metavar="URL",
        callback=only_if_given,
        help=(
            "URL of a log backup, as given to br log start. This option is read only from the "
            "command line."
        ),
    ),
]


class LogOptions(OptionGroup, frozen=True):
    """Log backup

    The --log option, which locates a br log backup, and the keys that decrypt it.
    """

    log_url: LogUrl = None
    log_crypter_method: Annotated[
        str | None,
        option(
            "--log.crypter.method",
            metavar="METHOD",
            help="Encryption method of the log backup, as in br. Optional: the log records it.",
        ),
    ] = None
    log_crypter_key: Annotated[
        str | None,
        option(
            "--log.crypter.key",
            metavar="HEX",
            help=(
                "Encryption key of the log backup in hexadecimal. Prefer --log.crypter.key-file, "
                "which keeps the key out of the process list."
            ),
        ),
        SECRET,
    ] = None
    log_crypter_key_file: Annotated[
        Path | None,
        option(
            "--log.crypter.key-file",
            metavar="FILE",
            help="File that contains the encryption key of the log backup in hexadecimal.",
        ),
        KEY_FILE,
    ] = None
    log_master_key: Annotated[
        str | None,
        option(
            "--log.master-key",
            metavar="FILE",
            help="Master key file of a log backup that was started with br's --master-key.",
        ),
        KEY_FILE,
    ] = None

    def spec(self, cipher: Cipher | None = None) -> StorageSpec:
        """Parse the --log URL. Raise UsageError if it is invalid.

        `cipher` has the backups' keys, which decrypt the files that restores have left in the log.
        """
        assert self.log_url is not None
        return parse_storage_option(self.log_url, cipher)

    def keys(self) -> LogKeys:
        """Return the log backup's decryption keys; raise UsageError if a key is invalid."""
        from bkctl.pitr.log.keys import LogKeys

        return LogKeys(self._data_key(), self._master_key())

    @contextlib.contextmanager
    def open(self, cipher: Cipher | None = None) -> Iterator[LogBackup]:
        """Open the log backup at --log for the duration of a `with` block."""
        from bkctl.pitr.log.backup import open_log
        from bkctl.storage.url import open_storage

        keys, spec = self.keys(), self.spec(cipher)
        with open_storage(spec) as storage:
            opened = open_log(storage, keys, spec)
            for message in opened.warnings():
                log.warning("note", message)
            yield opened

    def _data_key(self) -> bytes | None:
        from bkctl.codec.encryption.cipher import METHODS, read_key

        method, key, file = self.log_crypter_method, self.log_crypter_key, self.log_crypter_key_file
        if method is not None and method not in METHODS:
            raise UsageError(
                f"--log.crypter.method {method!a}: the encryption method is unknown; choose one "
                f"of {', '.join(METHODS)}"
            )
        if key is not None and file is not None:
            raise UsageError("specify either --log.crypter.key or --log.crypter.key-file, not both")
        if key is None and file is None:
            return None
        return read_key("--log.crypter.key", key, file, _warn)

    def _master_key(self) -> bytes | None:
        from bkctl.store.encryption.master_key import read_master_key

        if self.log_master_key is None:
            return None
        path = self.log_master_key.removeprefix("local://")
        if "://" in path:
            raise UsageError(
                f"--log.master-key: bkctl does not support {path.partition('://')[0]!a} or any "
                "other KMS, only a master key in a file; use br restore point"
            )
        return read_master_key(Path(path), _warn).key


def _warn(message: str) -> None:
    log.warning("key_file", message)
