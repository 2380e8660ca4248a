"""Find out which of several --data-key files belongs to a store."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from bkctl.errors import CorruptionError, SourceError
from bkctl.store.encryption.envelope import is_kms_envelope, read_envelope
from bkctl.store.encryption.key_dict import KEY_DICT
from bkctl.store.encryption.master_key import MasterKeys, read_data_key


def data_key_of(store: Path, files: Sequence[Path]) -> Path | None:
    """Return the file with the store's data key, or None if its master key is not in a KMS.

    The first file is returned if none fits, or if the store is on another host. Opening the store
    then reports what is wrong. Raise SourceError if a file does not contain a key.
    """
    candidates = (store / KEY_DICT, store / os.pardir / KEY_DICT, store / "db" / KEY_DICT)
    dictionary = next(filter(os.path.exists, candidates), None)
    if dictionary is None:
        return files[0]
    if not is_kms_envelope(dictionary):
        return None
    for file in files:
        read_data_key(file, _ignore)
    return next((file for file in files if _decrypts(file, dictionary)), files[0])


def _decrypts(file: Path, dictionary: Path) -> bool:
    try:
        read_envelope(dictionary, MasterKeys(file, None, _ignore))
    except (CorruptionError, SourceError):
        return False
    return True


def _ignore(message: str) -> None:
    """Drop a warning about a key file, which is repeated when the store is opened."""
