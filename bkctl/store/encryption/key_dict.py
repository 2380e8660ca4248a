"""Read `key.dict`, which holds a store's data keys by ID, encrypted with the master key.

    header (`envelope`, version 1) | EncryptedContent that holds a KeyDictionary

TiKV adds a key before it encrypts any file with that key, and never removes one.

Source: TiKV's components/encryption, manager/mod.rs.
"""

from __future__ import annotations

from pathlib import Path

from bkctl.codec.encryption.cipher import ALL_KEY_SIZES, Cipher
from bkctl.codec.proto import encryptionpb_pb2
from bkctl.codec.proto.strict import parse
from bkctl.errors import CorruptionError, SourceError
from bkctl.store.encryption.envelope import read_envelope
from bkctl.store.encryption.master_key import MasterKeys

KEY_DICT = "key.dict"
METHODS = {
    encryptionpb_pb2.AES128_CTR: "aes128-ctr",
    encryptionpb_pb2.AES192_CTR: "aes192-ctr",
    encryptionpb_pb2.AES256_CTR: "aes256-ctr",
    encryptionpb_pb2.SM4_CTR: "sm4-ctr",
}


class KeyDictionary:
    """TiKV's `key.dict`, which holds the data keys that encrypt a store's files.

    It is decrypted with the master key when `cipher` is first called.
    """

    def __init__(self, path: Path, master_keys: MasterKeys) -> None:
        self._path, self._master_keys = path, master_keys
        self._keys: dict[int, bytes] = {}
        self._ciphers: dict[tuple[int, encryptionpb_pb2.EncryptionMethod], Cipher] = {}

    def cipher(self, key_id: int, method: encryptionpb_pb2.EncryptionMethod, name: str) -> Cipher:
        """Return the cipher for encryption method `method` and data key `key_id`.

        `name` is the encrypted file's name for errors. Raise SourceError for an unknown method or
        unusable master key, and CorruptionError for a missing or invalid data key.
        """
        cipher = self._ciphers.get((key_id, method))
        if cipher is None:
            cipher = self._ciphers[key_id, method] = self._make(key_id, method, name)
        return cipher

    def _make(self, key_id: int, method: encryptionpb_pb2.EncryptionMethod, name: str) -> Cipher:
        method_name = METHODS.get(method)
        if method_name is None:
            raise SourceError(
                f"{name}: cannot decrypt the file: bkctl does not support TiKV's encryption "
                f"method {method}; use a newer bkctl, or back up the running cluster with br"
            )
        if key_id not in self._keys:  # a running store may have added the key since the last read
            self._keys = self._read()
        key = self._keys.get(key_id)
        if key is None:
            raise CorruptionError(
                f"{name}: cannot decrypt the file: its data key is missing from {self._path}"
            )
        if len(key) != ALL_KEY_SIZES[method_name]:
            raise CorruptionError(
                f"{name}: cannot decrypt the file: its data key in {self._path} has {len(key)} "
                f"bytes, the wrong length for {method_name}"
            )
        return Cipher(method_name, key)

    def _read(self) -> dict[int, bytes]:
        content = read_envelope(self._path, self._master_keys)
        try:
            dictionary = parse(encryptionpb_pb2.KeyDictionary, content)
        except CorruptionError as e:
            raise CorruptionError(
                f"{self._path}: the key dictionary, which holds TiKV's data keys, is corrupt: {e}"
            ) from None
        return {key_id: data_key.key for key_id, data_key in dictionary.keys.items()}
