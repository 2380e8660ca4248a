"""Parse storage URLs from the user. Like `br`, ignore URL parameters that do not apply."""

from __future__ import annotations

import glob
import re
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.commands.parsing.paths import expand_path
from bkctl.errors import UsageError
from bkctl.ui.terminal import log

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher
    from bkctl.storage.url import StorageSpec


# The notations of scp and NFS, of rclone and restic, and of Windows.
_REMOTE = re.compile(r"[^/]+@[^/]+:|\w[\w.-]*:[/~]|\[[^/]+\]:|[A-Za-z][\w.-]*:([A-Za-z]|$)|\\\\")


def for_readable_data(url: str) -> str:
    """Return a destination beside `url`, for the command that gets what a failed run could not."""
    return beside(url, "readable")


def beside(url: str, suffix: str) -> str:
    """Return the destination `url` with a hyphen and `suffix` added to its last directory."""
    place, *query = url.partition("?")
    return f"{place.rstrip('/')}-{suffix}{''.join(query)}"


def parse_storage_option(url: str, meta_cipher: Cipher | None = None) -> StorageSpec:
    """Parse a storage URL and warn about ignored parameters. Raise UsageError if it is invalid."""
    from bkctl.storage.url import parse_storage

    spec = parse_storage(url)
    if "://" not in url and _is_misleading(url):
        if _REMOTE.match(url):
            raise UsageError(
                "the storage has the form HOST:PATH, but bkctl cannot reach the directories of "
                "other hosts; mount the directory, or start a local path with ./"
            )
        spec = parse_storage(expand_path(url))
    for name in spec.passed_over:
        message = f"{spec.display}: ignoring the unsupported URL parameter {name}; remove it"
        log.warning("storage_option", message)
    return replace(spec, meta_cipher=meta_cipher)


def without_secrets(url: str) -> str:
    """Return a valid storage URL for a printed command, with `***` in place of each secret."""
    from bkctl.storage.spec import MASK
    from bkctl.storage.url import parse_storage

    if "://" not in url:
        return url
    spec = parse_storage(url)
    shown = spec.argument
    return shown if MASK in shown or spec.passed_over else url


def _is_misleading(path: str) -> bool:
    """Return whether a local path looks like a remote location, or has an unexpanded ~ or $.

    Return False if a directory with that literal name already holds backups.
    """
    if not (path.startswith("~") or "$" in path or _REMOTE.match(path)):
        return False
    markers = ("backupmeta", "*/backupmeta", "*/backup.lock")
    return not any(glob.glob(f"{glob.escape(path)}/{each}") for each in markers)
