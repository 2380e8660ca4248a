"""Find the key that decrypts a part of a br log backup.

A part is encrypted either with the key that the user passed to `br log start`, or with a data key
of its own, which the metadata holds encrypted with a master key.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from bkctl.codec.encryption.cipher import ALL_KEY_SIZES, IV_SIZE, Cipher
from bkctl.codec.proto.log_backup_pb2 import FileEncryptionInfo, MasterKeyBased
from bkctl.errors import CorruptionError, UsageError

_METHODS = {2: "aes128-ctr", 3: "aes192-ctr", 4: "aes256-ctr", 5: "sm4-ctr"}
_PLAINTEXT = 1
_NONCE_SIZE = 12


@dataclass(frozen=True, slots=True)
class LogKeys:
    """The keys that the user specified for an encrypted log backup. The repr omits them."""

    data_key: bytes | None = field(default=None, repr=False)
    master_key: bytes | None = field(default=None, repr=False)

    def cipher(self, info: FileEncryptionInfo, where: str) -> Cipher | None:
        """Return the cipher for the log data that `info` describes, or None if it is plaintext.

        Raise UsageError if the key is missing or does not fit, and CorruptionError if `info` is
        invalid.
        """
        mode = info.WhichOneof("mode")
        if info.method == _PLAINTEXT or (mode is None and not info.method):
            return None
        method = _METHODS.get(info.method)
        if method is None or mode is None:
            raise UsageError(
                f"{where}: the log backup uses an unknown kind of encryption (method "
                f"{info.method}); bkctl supports AES-CTR and SM4-CTR with a key or a master key, "
                "so use br restore point"
            )
        if len(info.iv) != IV_SIZE:
            raise CorruptionError(f"its encryption IV has {len(info.iv)} bytes, not {IV_SIZE}")
        if mode == "master_key_based":
            return Cipher(method, self._unwrap(info.master_key_based, where))
        if self.data_key is None or len(self.data_key) != ALL_KEY_SIZES[method]:
            raise UsageError(
                f"{where}: the log backup is encrypted with {method}; specify its key of "
                f"{2 * ALL_KEY_SIZES[method]} hexadecimal digits with --log.crypter.key-file"
            )
        return Cipher(method, self.data_key)

    def _unwrap(self, wrapped: MasterKeyBased, where: str) -> bytes:
        if not wrapped.data_keys:
            raise CorruptionError("its metadata has no encrypted data key")
        local = [each for each in wrapped.data_keys if "kms_vendor" not in each.metadata]
        if not local:
            vendor = wrapped.data_keys[0].metadata["kms_vendor"][:40].decode(errors="replace")
            raise UsageError(
                f"{where}: the log backup's master key is in a KMS ({vendor}), and bkctl supports "
                "only a master key in a file; use br restore point"
            )
        if self.master_key is None:
            raise UsageError(
                f"{where}: the log backup is encrypted with a master key; specify its file with "
                "--log.master-key"
            )
        for each in local:
            nonce, tag = each.metadata.get("iv", b""), each.metadata.get("aes_gcm_tag", b"")
            if len(nonce) != _NONCE_SIZE:
                raise CorruptionError("its encrypted data key has no valid IV")
            try:
                return AESGCM(self.master_key).decrypt(nonce, each.content + tag, None)
            except InvalidTag:
                continue
        raise UsageError(
            f"{where}: the master key does not decrypt the log backup; check --log.master-key"
        )


NO_LOG_KEYS = LogKeys()
