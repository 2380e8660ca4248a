"""Storage URLs that were typed: as `br` does, options that mean nothing here are passed over."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.ui.terminal import log

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher
    from bkctl.storage.url import StorageSpec


def typed_storage(url: str, meta_cipher: Cipher | None = None) -> StorageSpec:
    """Read a URL, and say which of its options are passed over. Raises UsageError."""
    from bkctl.storage.url import parse_storage

    spec = parse_storage(url)
    for name in spec.passed_over:
        message = f"{spec.display}: {name} is no option here, and passed over"
        log.warning("storage_option", message)
    return replace(spec, meta_cipher=meta_cipher)
