"""Parse storage URLs from the user. Like `br`, ignore URL parameters that do not apply."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.ui.terminal import log

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher
    from bkctl.storage.url import StorageSpec


def parse_storage_option(url: str, meta_cipher: Cipher | None = None) -> StorageSpec:
    """Parse a storage URL and warn about ignored parameters. Raise UsageError if it is invalid."""
    from bkctl.storage.url import parse_storage

    spec = parse_storage(url)
    for name in spec.passed_over:
        message = f"{spec.display}: ignoring the unsupported URL parameter {name}; remove it"
        log.warning("storage_option", message)
    return replace(spec, meta_cipher=meta_cipher)
