"""Encrypt and decrypt files as br and TiKV do: counter mode, with a random IV per file.

Counter mode preserves a file's length and allows decryption from any offset: the 16-byte block
number n is XORed with AES(key, IV + n), where the IV and the sum are 128-bit big-endian integers.
It does not detect tampering. For a backup, hashes of the stored bytes and their HMAC do that. Small
objects that br never reads are sealed with AES-GCM instead. Each use has its own derived key.

Backups use only AES, as in br. A store may also use SM4, which has the same block size.

As in br, keys are specified in hexadecimal, on the command line or in a file.
"""

from __future__ import annotations

import hashlib
import hmac
import os
import stat
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from cryptography.exceptions import InvalidTag, UnsupportedAlgorithm
from cryptography.hazmat.primitives.ciphers import Cipher as BlockCipher
from cryptography.hazmat.primitives.ciphers import CipherContext
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.ciphers.algorithms import AES, SM4
from cryptography.hazmat.primitives.ciphers.modes import CTR

from bkctl.codec.encryption.iv import IV_SIZE as IV_SIZE
from bkctl.codec.encryption.iv import META_MARK
from bkctl.codec.text.saved_text import decode_text
from bkctl.errors import UsageError
from bkctl.process.files.small import UnfitFileError, read_secret

PLAINTEXT = "plaintext"
KEY_SIZES = {"aes128-ctr": 16, "aes192-ctr": 24, "aes256-ctr": 32}
METHODS = (PLAINTEXT, *KEY_SIZES)
SM4_CTR = "sm4-ctr"
ALL_KEY_SIZES = {**KEY_SIZES, SM4_CTR: 16}
_BLOCK_SIZE = 16
_MAX_KEY_FILE = 4096
_CHECKED = b"bkctl backup key"
_HASHED = b"bkctl content key"
_AUTHENTICATED = b"bkctl authentication key"
_SEALED = b"bkctl sealing key"
_DIGESTED = b"bkctl digest key"
_NONCE_SIZE = 12


@dataclass(frozen=True, slots=True)
class Cipher:
    """An encryption method, such as `aes256-ctr`, together with its key.

    `others` are further keys, which only read: `unseal` tries them too, and `of` selects one. All
    other methods use `key`. The repr omits the keys.
    """

    method: str
    key: bytes = field(repr=False)
    others: tuple[Cipher, ...] = ()

    def __post_init__(self) -> None:
        size = ALL_KEY_SIZES[self.method]
        if len(self.key) != size:
            raise UsageError(
                f"{self.method} requires a key of {size} bytes ({2 * size} hexadecimal digits), "
                f"but the key has {len(self.key)} bytes; specify a key of that length, or the "
                "method that matches the key"
            )

    @property
    def keys(self) -> tuple[Cipher, ...]:
        """All keys, each as a cipher of its own, starting with the one that writes."""
        return (Cipher(self.method, self.key), *self.others) if self.others else (self,)

    @property
    def check_values(self) -> tuple[str, ...]:
        """The fingerprints of `keys`."""
        return tuple(each.check_value for each in self.keys)

    def of(self, check_value: str) -> Cipher:
        """Return the other key that has this fingerprint, or else this cipher."""
        return next((each for each in self.others if each.check_value == check_value), self)

    def describe(self) -> str:
        """Return the clause that tells the user the fingerprints of the specified keys."""
        if not self.others:
            return f"the specified key has the fingerprint {self.check_value}"
        return f"the specified keys have, in order, the fingerprints {', '.join(self.check_values)}"

    def at(self, iv: bytes, offset: int) -> CipherContext:
        """Return an encryption context that encrypts or decrypts a file starting at byte `offset`.

        `iv` is the file's initialization vector. Raises ValueError if it has the wrong length,
        or is that of a backupmeta, whose plaintext a planted file could otherwise reveal. Raises
        UsageError if this machine's OpenSSL does not support the encryption method.
        """
        if iv.startswith(META_MARK):
            raise ValueError("the encryption initialization vector (IV) is that of a backupmeta")
        return self.meta_at(iv, offset)

    def meta_at(self, iv: bytes, offset: int) -> CipherContext:
        """Return a context as `at` does, but also for an IV with the mark."""
        if len(iv) != IV_SIZE:
            raise ValueError(
                f"the encryption initialization vector (IV) is invalid: it has {len(iv)} "
                f"bytes instead of {IV_SIZE}"
            )
        block, inside = divmod(offset, _BLOCK_SIZE)
        counter = (int.from_bytes(iv, "big") + block) % (1 << 8 * IV_SIZE)
        algorithm = SM4(self.key) if self.method == SM4_CTR else AES(self.key)
        try:
            context = BlockCipher(algorithm, CTR(counter.to_bytes(IV_SIZE, "big"))).encryptor()
        except UnsupportedAlgorithm:
            raise UsageError(
                f"{self.method}: this machine's OpenSSL library does not support this cipher; run "
                "bkctl on a machine that supports it"
            ) from None
        context.update(bytes(inside))
        return context

    def begin_file(self) -> tuple[bytes, CipherContext]:
        """Start encrypting a new file.

        Returns two values: a random initialization vector, and the context that encrypts the file
        from its first byte.
        """
        iv = new_iv()
        return iv, self.at(iv, 0)

    @property
    def check_value(self) -> str:
        """A fingerprint that identifies the key without revealing anything else about it."""
        return self._derived(_CHECKED).hex()[:16]

    @property
    def content_key(self) -> bytes:
        """A secret that is derived from the encryption key and mixed into hashes of backup data.

        Without the secret, nobody can use such a hash to test guesses about the unencrypted data.
        The secret reveals nothing about the encryption key.
        """
        return self._derived(_HASHED)

    def mac(self) -> hmac.HMAC:
        """Start the HMAC-SHA256 that authenticates a backup's metadata."""
        return hmac.new(self._derived(_AUTHENTICATED), digestmod=hashlib.sha256)

    def digest(self, data: bytes) -> bytes:
        """Return a hash of `data` with which nobody can test a guess without the key."""
        return hmac.digest(self._derived(_DIGESTED), data, "sha256")

    def seal(self, data: bytes, context: bytes) -> bytes:
        """Encrypt and authenticate `data`. `context` says what it is, and is not stored."""
        nonce = os.urandom(_NONCE_SIZE)
        return nonce + AESGCM(self._derived(_SEALED)).encrypt(nonce, data, context)

    def unseal(self, sealed: bytes, context: bytes) -> bytes | None:
        """Return the data that one of the keys has sealed for `context`, or else None."""
        if len(nonce := sealed[:_NONCE_SIZE]) < _NONCE_SIZE:
            return None
        for each in self.keys:
            with suppress(InvalidTag):
                return AESGCM(each._derived(_SEALED)).decrypt(nonce, sealed[_NONCE_SIZE:], context)
        return None

    def has_sealed(self, sealed: bytes, start: bytes) -> bool:
        """Return whether this key has sealed data with this `start`; it authenticates nothing."""
        if len(nonce := sealed[:_NONCE_SIZE]) < _NONCE_SIZE:
            return False
        # GCM encrypts in counter mode, from the block with the number 2.
        stream = BlockCipher(AES(self._derived(_SEALED)), CTR(nonce + (2).to_bytes(4)))
        return stream.decryptor().update(sealed[_NONCE_SIZE:][: len(start)]) == start

    def _derived(self, label: bytes) -> bytes:
        return hmac.digest(self.key, label, "sha256")


def new_iv() -> bytes:
    """Return a random initialization vector."""
    return os.urandom(IV_SIZE)


def random_cipher() -> Cipher:
    """Return an AES-256 cipher with a random key, for encrypting temporary data.

    The key is not saved, so only the holder of the returned object can decrypt the data.
    """
    return Cipher("aes256-ctr", os.urandom(KEY_SIZES["aes256-ctr"]))


def make_cipher(
    method: str | None,
    key: str | None,
    key_file: Path | None,
    warn: Callable[[str], None] = lambda message: None,
) -> Cipher | None:
    """Build the cipher that --crypter.method, --crypter.key and --crypter.key-file describe.

    These options are the same as in br. Returns None if they ask for no encryption. `warn` is
    called with a warning if other users can read or write the key file. Raises UsageError for
    invalid options; its message never contains a key.
    """
    if method is None and key is None and key_file is None:
        return None
    if method is None:
        raise UsageError(
            "an encryption key was specified without --crypter.method; add it, for example "
            "--crypter.method aes256-ctr"
        )
    if method not in METHODS:
        raise UsageError(
            f"--crypter.method {method!a}: the encryption method is unknown; choose one of "
            f"{', '.join(METHODS)}"
        )
    if method == PLAINTEXT:
        if key is not None or key_file is not None:
            raise UsageError(
                "--crypter.method plaintext takes no key; remove --crypter.key and "
                "--crypter.key-file"
            )
        return None
    if (key is None) == (key_file is None):
        raise UsageError(
            f"{method} requires exactly one key; specify either --crypter.key or --crypter.key-file"
        )
    return Cipher(method, read_key("--crypter.key", key, key_file, warn, KEY_SIZES[method]))


def with_other_keys(
    cipher: Cipher, key_files: Iterable[Path], warn: Callable[[str], None]
) -> Cipher:
    """Return a cipher that also reads with the keys in `key_files`.

    The length of such a key determines its method, so a rotation can change the method too. Raise
    UsageError if a key is invalid.
    """
    methods = {size: method for method, size in KEY_SIZES.items()}
    others: dict[bytes, Cipher] = {}
    for path in key_files:
        key = read_key("--crypter.key", None, path, warn)
        if len(key) not in methods:
            raise UsageError(
                f"--crypter.key-file {path}: the key has {len(key)} bytes; specify a key of 16, 24 "
                "or 32 bytes"
            )
        if key != cipher.key:
            others[key] = Cipher(methods[len(key)], key)
    return Cipher(cipher.method, cipher.key, tuple(others.values()))


def read_key(
    option: str, key: str | None, key_file: Path | None, warn: Callable[[str], None], size: int = 32
) -> bytes:
    """Decode a hexadecimal key, which is the value of `option` or the content of `option`-file.

    Raises UsageError if the key is invalid, or if there are several that exceed `size` bytes. Its
    message never contains the key.
    """
    where = option if key_file is None else f"{option}-file {key_file}"
    text = key if key is not None else _read_key_file(key_file or Path(), where, warn)
    sizes = [len(each) / 2 for each in text.replace(",", " ").split()]
    if len(sizes) > 1 and sum(sizes) > size and set(sizes) <= set(KEY_SIZES.values()):
        how = (
            "put each into its own file, and repeat --crypter.key-file, or set crypter.key-file = "
            '["new.key", "old.key"]'
            if option == "--crypter.key"
            else "specify only one"
        )
        raise UsageError(f"{where}: there are {len(sizes)} encryption keys; {how}")
    try:
        return bytes.fromhex(text.strip())
    except ValueError:
        raise UsageError(
            f"{where}: the encryption key is not hexadecimal; write it with two digits (0-9, "
            "a-f) per byte"
        ) from None


def _read_key_file(path: Path, where: str, warn: Callable[[str], None]) -> str:
    try:
        content = read_secret(path, _MAX_KEY_FILE)
        mode = path.stat().st_mode
    except UnfitFileError as e:
        raise UsageError(
            f"{where}: this is not a usable key file ({e.strerror}); specify a file or a pipe "
            "that holds the key in hexadecimal"
        ) from None
    except OSError as e:
        raise UsageError(
            f"{where}: cannot be read ({e.strerror}); check the path and the permissions of this "
            "key file. If the key is lost, see docs/security.md#a-lost-key"
        ) from None
    try:
        text = decode_text(content)
    except UnicodeDecodeError:
        text = ""
    if not text:
        raise UsageError(
            f"{where}: the file does not contain a key in hexadecimal; write the key with two "
            "digits (0-9, a-f) per byte"
        )
    if mode & (stat.S_IROTH | stat.S_IWOTH):
        warn(f"{where}: other users may read or change the file; restrict it with chmod o=")
    return text
