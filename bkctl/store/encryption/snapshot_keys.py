"""Serialize the file keys of a store snapshot, to pass them to workers in memory.

    KeyDictionary length (8, LE) | KeyDictionary | FileDictionary, by file name in the snapshot

Both messages use TiKV's definitions (bkctl/codec/proto/encryptionpb.proto).
"""

from __future__ import annotations

from collections.abc import Mapping

from bkctl.codec.encryption.cipher import Cipher
from bkctl.codec.proto import encryptionpb_pb2
from bkctl.codec.proto.strict import parse
from bkctl.errors import CorruptionError
from bkctl.store.encryption.decrypted import FileKey
from bkctl.store.encryption.key_dict import METHODS

_LENGTH_SIZE = 8


def encode_keys(keys: Mapping[str, FileKey]) -> bytes:
    """Serialize a mapping from file name to encryption key."""
    numbers: dict[bytes, int] = {}
    methods = {word: method for method, word in METHODS.items()}
    key_dict = encryptionpb_pb2.KeyDictionary()
    file_dict = encryptionpb_pb2.FileDictionary()
    for name, key in keys.items():
        number = numbers.setdefault(key.cipher.key, len(numbers) + 1)
        key_dict.keys[number].key = key.cipher.key
        info = file_dict.files[name]
        info.key_id, info.iv = number, key.iv
        info.method = methods[key.cipher.method]
    encoded = key_dict.SerializeToString()
    return len(encoded).to_bytes(_LENGTH_SIZE, "little") + encoded + file_dict.SerializeToString()


def decode_keys(content: bytes) -> dict[str, FileKey]:
    """Parse the output of `encode_keys` into a mapping from file name to encryption key."""
    key_dict_end = _LENGTH_SIZE + int.from_bytes(content[:_LENGTH_SIZE], "little")
    if len(content) < key_dict_end:
        raise CorruptionError(
            "cannot read bkctl's temporary copy of the store's encryption keys: the data is "
            "truncated",
            remedy="run the command again",
        )
    key_dict = parse(encryptionpb_pb2.KeyDictionary, content[_LENGTH_SIZE:key_dict_end])
    file_dict = parse(encryptionpb_pb2.FileDictionary, content[key_dict_end:])
    ciphers: dict[tuple[int, int], Cipher] = {}
    keys = {}
    for name, info in file_dict.files.items():
        cipher_id = info.key_id, info.method
        if cipher_id not in ciphers:
            ciphers[cipher_id] = Cipher(METHODS[info.method], key_dict.keys[info.key_id].key)
        keys[name] = FileKey(ciphers[cipher_id], info.iv)
    return keys
