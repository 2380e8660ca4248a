"""Declare the backup encryption options, which are the same as br's."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from bkctl.commands.framework.command_line import KEY_FILE, SECRET
from bkctl.commands.framework.declare import option
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.errors import UsageError
from bkctl.ui.terminal import log

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher


class Encryption(OptionGroup, frozen=True):
    """Backup encryption

    The --crypter.* options, which set the method and key for encrypting or decrypting backup files.
    """

    crypter_method: Annotated[
        str | None,
        option(
            "--crypter.method",
            metavar="METHOD",
            help=(
                "Encryption method of the backup: plaintext, aes128-ctr, aes192-ctr or "
                "aes256-ctr, as in br. A backup needs it if a store is encrypted at rest, or if "
                "the cluster's newest backup is encrypted."
            ),
        ),
    ] = None
    crypter_key: Annotated[
        str | None,
        option(
            "--crypter.key",
            metavar="HEX",
            help=(
                "Backup encryption key in hexadecimal. Prefer --crypter.key-file, which "
                "keeps the key out of the process list."
            ),
        ),
        SECRET,
    ] = None
    crypter_key_file: Annotated[
        list[Path] | None,
        option(
            "--crypter.key-file",
            metavar="FILE",
            help=(
                "File that contains the backup encryption key in hexadecimal. Repeatable: the "
                "first key writes, and any key reads."
            ),
        ),
        KEY_FILE,
    ] = None

    def cipher(self) -> Cipher | None:
        """Return the cipher that the --crypter.* options specify, or None for no encryption.

        Raise UsageError if the options are invalid.
        """
        method, key = self.crypter_method, self.crypter_key
        files = self.crypter_key_file or []
        key_file = files[0] if files else None
        if method is None and key is None and key_file is None:
            return None
        from bkctl.codec.encryption.cipher import make_cipher, with_other_keys

        warn = partial(log.warning, "key_file")
        cipher = make_cipher(method, key, key_file, warn)
        return cipher and with_other_keys(cipher, files[1:], warn)

    def has_missing_file(self) -> bool:
        """Return whether a key file does not exist, as opposed to being closed to this user."""
        for path in self.crypter_key_file or ():
            try:
                path.stat()
            except FileNotFoundError:
                return True
            except OSError:
                continue  # `optional_cipher` warns of it.
        return False

    def optional_cipher(self) -> Cipher | None:
        """Return the backup encryption cipher, or None if no usable key is configured.

        This is for commands that need a key only to read backups that br encrypted. An unusable key
        causes a warning instead of an error, because a shared configuration may name a key file
        that only the backup user can read.
        """
        try:
            return self.cipher()
        except UsageError as e:
            log.warning("key_file", f"continuing without an encryption key: {e}")
            return None
