"""Keys for encrypted backups."""

from __future__ import annotations

from bkctl.codec.encryption.cipher import KEY_SIZES, Cipher

KEYS = {method: Cipher(method, bytes(range(size))) for method, size in KEY_SIZES.items()}
KEY = KEYS["aes256-ctr"]
OTHER = Cipher("aes256-ctr", bytes(32))
