"""Configure a store's master key, and read its data keys."""

from __future__ import annotations

from pathlib import Path

from bkctl.store.datadir.tikv_config import read_tikv_config
from bkctl.store.encryption.key_dict import KeyDictionary
from bkctl.store.encryption.master_key import MasterKeys
from tests.store.at_rest import EncryptedStore

CONFIG = """
[storage]
data-dir = "/somewhere"
[security.encryption.master-key]
{current}
[security.encryption.previous-master-key]
{previous}
"""


def keys_of(store: EncryptedStore, given: Path | None) -> KeyDictionary:
    config = read_tikv_config(store.path / "db")
    return KeyDictionary(store.path / "key.dict", MasterKeys(given, config, lambda message: None))


def configure(store: EncryptedStore, current: str, previous: str = 'type = "plaintext"') -> None:
    text = CONFIG.format(current=current, previous=previous)
    (store.path / "last_tikv.toml").write_text(text)
