"""Define a parsed storage URL, and mask its secrets for display."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from msgspec import Struct
from msgspec.structs import replace

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher
    from bkctl.storage.base import RandomReader, Storage
    from bkctl.storage.limit import RateLimit

type FileMaker = Callable[[Storage, StorageSpec, str, Path | None], RandomReader | None]

MASK = "***"
RELAY = "relay"
"""The scheme of a directory that a worker reaches through `bkctl.storage.relay`; no URL has it."""

_SECRET = re.compile(r"credential|key|secret|token|password|passphrase|auth", re.I)
ARCHIVE_CLASSES = frozenset({"GLACIER", "DEEP_ARCHIVE"})
"""The S3 storage classes whose objects must be restored before they can be read."""


class StorageSpec(Struct, frozen=True):
    """A parsed storage URL, which can be pickled and sent to worker processes.

      path         the absolute directory of a local storage
      bucket       the bucket of a cloud storage
      prefix       the directory within the bucket, without leading or trailing slashes
      options      the URL's options as sorted (name, value) pairs, with br's names
      passed_over  the names of unknown options, which are ignored as in br
      rate_limit   the limit on bytes written per second, if any
      meta_cipher  the key for backup metadata that br encrypted; even listing such backups needs it
      overlay      a local directory that readers see as one more directory of the storage
      overlay_holder  the parent directory of `overlay`, if it is on another machine
      overlay_cipher  the key of the temporary files in `overlay`, if they are encrypted
      overlay_maker  returns the content of a file in `overlay` that is only a placeholder, or None.
                   It gets the storage with `overlay`, `overlay_source`, the file's object name,
                   and a directory for temporary files, or None on another machine
      overlay_source  the storage that has the data of those files
      salvages_reports  as in `Storage`

    `rate_limit` and the fields from `meta_cipher` on are not in the URL; the caller sets them with
    msgspec.structs.replace. str() and repr() mask secret values.
    """

    scheme: str
    path: str = ""
    bucket: str = ""
    prefix: str = ""
    options: tuple[tuple[str, str], ...] = ()
    rate_limit: RateLimit | None = None
    passed_over: tuple[str, ...] = ()
    meta_cipher: Cipher | None = None
    overlay: str = ""
    overlay_holder: StorageSpec | None = None
    salvages_reports: bool = False
    overlay_cipher: Cipher | None = None
    overlay_maker: FileMaker | None = None
    overlay_source: StorageSpec | None = None

    @property
    def has_key(self) -> bool:
        """Whether the data can be encrypted, so that temporary copies of it must be too."""
        return self.meta_cipher is not None or self.overlay_cipher is not None

    @property
    def display(self) -> str:
        """The URL with every secret masked, for messages, logs and reports."""
        if self.scheme == "noop":
            return "noop://"
        if self.scheme in ("local", RELAY):
            return f"local://{self.path}"
        place = f"{self.scheme}://{self.bucket}" + (f"/{self.prefix}" if self.prefix else "")
        query = "&".join(
            f"{name}={_mask_option_value(name, value)}" for name, value in self.options
        )
        return f"{place}?{query}" if query else place

    @property
    def argument(self) -> str:
        """The URL for a printed command of bkctl or br, with `***` in place of each secret."""
        if self.scheme == "local":
            return f"local://{quote(os.fsencode(self.path))}"
        shown = replace(self, prefix=quote(self.prefix)).display
        for name, value in self.options:
            # Messages mask these too, but they only refer to a secret.
            if name == "sse-kms-key-id" or (name == "credentials-file" and os.path.exists(value)):
                shown = shown.replace(f"{name}={MASK}", f"{name}={quote(value, safe='/:*')}")
        return shown

    def below(self, name: str) -> StorageSpec:
        """Return the URL of a subdirectory, with the same options; "" names this directory."""
        if self.bucket:
            return replace(self, prefix=f"{self.prefix}/{name}".strip("/"))
        return replace(self, path=os.path.normpath(os.path.join(self.path, name)))

    @property
    def is_archive(self) -> bool:
        """Whether files go to an archive storage class, which cannot be read immediately."""
        return (self.option("storage-class") or "").upper() in ARCHIVE_CLASSES

    @property
    def secret_options(self) -> list[str]:
        """The names of the options whose values are secrets, or contain one."""
        return [
            name
            for name, value in self.options
            if MASK in _mask_option_value(name, value)
            and name != "sse-kms-key-id"
            and (name != "credentials-file" or value.lstrip().startswith("{"))
        ]

    def option(self, name: str) -> str | None:
        """Return the value of a URL option, or None if it is not set."""
        return dict(self.options).get(name)

    def __str__(self) -> str:
        return self.display

    def __repr__(self) -> str:
        return f"StorageSpec({self.display!r})"

    def __rich_repr__(self) -> list[tuple[str, Any]]:
        # msgspec's default would expose every field to rich, including secrets.
        return [("url", self.display)]


def mask_userinfo(url: str) -> str:
    """Return `url` with its user name and password masked."""
    # Greedy, as a password may hold any of the characters that end one in a well-formed URL.
    return re.sub(r"(:/*).*@", rf"\1{MASK}@", url, count=1, flags=re.DOTALL)


def _mask_option_value(name: str, value: str) -> str:
    if _SECRET.search(name):
        return MASK
    # An endpoint's query may hold a signature.
    masked = re.sub(r"\?.+", f"?{MASK}", mask_userinfo(value), flags=re.DOTALL)
    return quote(masked, safe="/:,.@*?")
