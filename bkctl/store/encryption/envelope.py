"""Read the container of TiKV's encryption dictionaries: a header and possibly encrypted content.

    file      header (16) | content | log records (file.dict of version 2 only)
    header    version 1 or 2 (1) | reserved (3) | crc32 of the content (4, BE) | its size (8, BE)

    content   EncryptedContent (bkctl/codec/proto/encryptionpb.proto), with this metadata:
              "method" is "plaintext": the content is not encrypted
              "method" is "aes256-gcm", "iv" 12 bytes, "aes_gcm_tag" 16 bytes: encrypted with a
              master key, which is in a KMS if "kms_vendor" or "kms_ciphertext_key" is present

Source: TiKV's components/encryption, encrypted_file/header.rs, master_key/{mem,metadata,kms}.rs.
"""

from __future__ import annotations

import zlib
from pathlib import Path

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from msgspec import Struct

from bkctl.codec.proto import encryptionpb_pb2
from bkctl.codec.proto.strict import parse
from bkctl.errors import CorruptionError, SourceError
from bkctl.process.files.small import read_small
from bkctl.process.host.host_errors import read_failure
from bkctl.store.encryption.master_key import MasterKeys

HEADER_SIZE = 16
PLAIN_VERSION, LOG_VERSION = 1, 2
_PLAINTEXT, _AES256_GCM = b"plaintext", b"aes256-gcm"
_NONCE_SIZE, _TAG_SIZE = 12, 16
# Each data key takes about 100 bytes, and TiKV adds one per week.
_MAX_BYTES = 16 << 20


class EnvelopeHeader(Struct, frozen=True):
    """The 16-byte header of an encryption dictionary; `size` is the length of the content."""

    version: int
    crc32: int
    size: int

    def check(self, content: bytes, path: Path) -> None:
        """Check an encryption dictionary's `content` against the size and CRC in this header.

        Raise CorruptionError, naming `path`, if either differs.
        """
        if len(content) != self.size:
            raise CorruptionError(
                f"{path}: the encryption dictionary is truncated or corrupt: it has "
                f"{len(content)} bytes where its header says {self.size}"
            )
        if zlib.crc32(content) != self.crc32:
            raise CorruptionError(
                f"{path}: checksum mismatch: the encryption dictionary is corrupt"
            )


def parse_header(data: bytes, path: Path) -> EnvelopeHeader:
    """Parse the header of an encryption dictionary from the start of `data`.

    Raise CorruptionError, naming `path`, if the header is invalid.
    """
    if len(data) < HEADER_SIZE:
        raise CorruptionError(
            f"{path}: the encryption dictionary is truncated: {len(data)} bytes are too few "
            "for its header"
        )
    if data[0] not in (PLAIN_VERSION, LOG_VERSION):
        raise CorruptionError(
            f"{path}: the encryption dictionary has unknown version {data[0]} (bkctl reads "
            "versions 1 and 2): it is corrupt, or was written by a newer TiKV"
        )
    crc32, size = int.from_bytes(data[4:8], "big"), int.from_bytes(data[8:HEADER_SIZE], "big")
    return EnvelopeHeader(data[0], crc32, size)


def read_envelope(path: Path, master_keys: MasterKeys) -> bytes:
    """Read the encryption dictionary at `path` and return its decrypted content.

    No master key is needed if the dictionary is not encrypted. Raise SourceError if the master key
    is wrong or missing, and CorruptionError if the file is corrupt.
    """
    try:
        data = read_small(path, _MAX_BYTES)
    except FileNotFoundError:
        raise CorruptionError(
            f"{path}: the key dictionary is missing, although the store has encrypted files; they "
            "cannot be decrypted without this key dictionary"
        ) from None
    except OSError as e:
        raise read_failure(f"{path}: the encryption dictionary", e) from None
    header = parse_header(data, path)
    content = data[HEADER_SIZE:]
    header.check(content, path)
    return open_envelope(content, path, master_keys)


def open_envelope(content: bytes, path: Path, master_keys: MasterKeys) -> bytes:
    """Parse the EncryptedContent message of an encryption dictionary and return its plaintext.

    Raise SourceError if the master key is wrong or missing, and CorruptionError if the message is
    corrupt.
    """
    try:
        encrypted = parse(encryptionpb_pb2.EncryptedContent, content)
    except CorruptionError as e:
        raise CorruptionError(f"{path}: {e}") from None
    metadata = encrypted.metadata
    method = metadata.get("method")
    if method == _PLAINTEXT:
        return encrypted.content
    if method != _AES256_GCM:
        method_name = "none" if method is None else ascii(method[:40].decode("utf-8", "replace"))
        raise SourceError(
            f"{path}: cannot decrypt the file: bkctl does not support the encryption method "
            f"{method_name}; use a newer bkctl, or back up the running cluster with br"
        )
    nonce, tag = metadata.get("iv", b""), metadata.get("aes_gcm_tag", b"")
    if len(nonce) != _NONCE_SIZE or len(tag) != _TAG_SIZE:
        raise CorruptionError(
            f"{path}: the encryption dictionary is corrupt: its initialization vector (IV) or "
            "authentication tag is missing or has the wrong size"
        )
    tried = master_keys.load_unwrapped() if _uses_kms(encrypted) else master_keys.load(path)
    for key in tried:
        try:
            return AESGCM(key.key).decrypt(nonce, encrypted.content + tag, None)
        except InvalidTag:
            continue
    if _uses_kms(encrypted):
        vendor = metadata.get("kms_vendor", b"").decode("utf-8", "replace")
        raise master_keys.kms_error(path, vendor, metadata.get("kms_ciphertext_key", b""))
    names = " or ".join(str(key.path) for key in tried)
    raise SourceError(
        f"{path}: cannot be decrypted with the master key in {names}: the key is outdated or "
        "belongs to another store; specify the correct key file with --master-key"
    )


def is_kms_envelope(path: Path) -> bool:
    """Return whether `path` is a readable encryption dictionary whose master key is in a KMS."""
    try:
        content = read_small(path, _MAX_BYTES)[HEADER_SIZE:]
        return _uses_kms(parse(encryptionpb_pb2.EncryptedContent, content))
    except (OSError, CorruptionError):
        return False


def _uses_kms(encrypted: encryptionpb_pb2.EncryptedContent) -> bool:
    return "kms_vendor" in encrypted.metadata or "kms_ciphertext_key" in encrypted.metadata
