"""Data keys can be decrypted only with the right master key, and are never shown."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from bkctl.codec.proto import encryptionpb_pb2 as pb
from bkctl.errors import CorruptionError, SourceError, UsageError
from bkctl.store.datadir.tikv_config import read_tikv_config
from bkctl.store.encryption.key_dict import KeyDictionary
from bkctl.store.encryption.master_key import MasterKeys
from tests.store.at_rest import KEY_ID, METHODS, EncryptedStore, header, sealed
from tests.support.store.master_keys import configure, keys_of


@pytest.fixture
def store(tmp_path: Path) -> EncryptedStore:
    (tmp_path / "data").mkdir()
    return EncryptedStore(tmp_path / "data")


def in_file(path: Path) -> str:
    return f'type = "file"\npath = "{path}"'


def another_key(store: EncryptedStore) -> Path:
    path = store.path.parent / "another.key"
    store.write_key_file(path, bytes(range(32)))
    return path


@pytest.mark.parametrize("method", METHODS)
def test_the_right_master_key_decrypts_the_data_keys(tmp_path: Path, method: str) -> None:
    (tmp_path / "data").mkdir()
    store = EncryptedStore(tmp_path / "data", method)
    cipher = keys_of(store, store.key_file).cipher(KEY_ID, METHODS[method][0], "f")
    assert (cipher.method, cipher.key) == (method, store.data_key)


def test_the_master_key_is_found_through_tikvs_configuration(store: EncryptedStore) -> None:
    configure(store, in_file(store.key_file))
    assert keys_of(store, None).cipher(KEY_ID, pb.AES256_CTR, "f").key == store.data_key


def test_the_previous_master_key_is_tried_after_a_rotation(store: EncryptedStore) -> None:
    configure(store, in_file(another_key(store)), in_file(store.key_file))
    assert keys_of(store, None).cipher(KEY_ID, pb.AES256_CTR, "f").key == store.data_key
    # The one that is given is the only one.
    with pytest.raises(
        SourceError, match=r"cannot be decrypted with the master key in .*another\.key"
    ):
        keys_of(store, another_key(store)).cipher(KEY_ID, pb.AES256_CTR, "f")


def test_an_unencrypted_key_dictionary_needs_no_master_key(store: EncryptedStore) -> None:
    store.write_key_dict(None)
    assert keys_of(store, None).cipher(KEY_ID, pb.AES256_CTR, "f").key == store.data_key


def test_wrong_and_missing_master_keys_are_reported(store: EncryptedStore) -> None:
    with pytest.raises(SourceError, match=r"key\.dict: .*encrypted at rest.*--master-key FILE$"):
        keys_of(store, None).cipher(KEY_ID, pb.AES256_CTR, "f")
    configure(store, in_file(store.path / "gone.key"))
    with pytest.raises(SourceError, match=r"last_tikv\.toml names .*gone\.key, not found on this"):
        keys_of(store, None).cipher(KEY_ID, pb.AES256_CTR, "f")
    configure(store, in_file(another_key(store)), in_file(another_key(store)))
    with pytest.raises(SourceError, match="cannot be decrypted with the master key in"):
        keys_of(store, None).cipher(KEY_ID, pb.AES256_CTR, "f")


def test_a_key_in_a_kms_is_rejected_with_a_specific_error(store: EncryptedStore) -> None:
    store.write_key_dict(store.master_key, kms_vendor=b"AWS", kms_ciphertext_key=b"x" * 40)
    with pytest.raises(SourceError, match=r"held in a KMS \(AWS\)"):
        keys_of(store, another_key(store)).cipher(KEY_ID, pb.AES256_CTR, "f")
    configure(store, 'type = "kms"\nvendor = "gcp"\nkey-id = "projects/p/key"\nregion = "r"')
    with pytest.raises(SourceError, match=r"\(gcp, key projects/p/key\)"):
        keys_of(store, None).cipher(KEY_ID, pb.AES256_CTR, "f")


@pytest.mark.parametrize(
    "content",
    [b"", b"security = 3", b"[security]\nencryption = []", b"[security.encryption.master-key]"],
    ids=range(4),
)
def test_a_configuration_without_relevant_settings_is_accepted(
    store: EncryptedStore, content: bytes
) -> None:
    (store.path / "last_tikv.toml").write_bytes(content)
    assert keys_of(store, store.key_file).cipher(KEY_ID, pb.AES256_CTR, "f").key == store.data_key
    with pytest.raises(SourceError, match="--master-key FILE"):
        keys_of(store, None).cipher(KEY_ID, pb.AES256_CTR, "f")


@pytest.mark.parametrize("content", [b"\xff", b"]" * 9, b"a=" + b"[" * 9999], ids=range(3))
def test_a_configuration_that_is_not_toml_is_reported(
    store: EncryptedStore, content: bytes
) -> None:
    (store.path / "last_tikv.toml").write_bytes(content)
    with pytest.raises(SourceError, match=r"last_tikv\.toml: .*not valid TOML.*--master-key"):
        keys_of(store, store.key_file)


@pytest.mark.parametrize("end", ["\n", "", "\r\n", "  \n\n"])
def test_how_a_key_file_ends_does_not_matter(store: EncryptedStore, end: str) -> None:
    store.key_file.write_text(store.master_key.hex().upper() + end)
    assert keys_of(store, store.key_file).cipher(KEY_ID, pb.AES256_CTR, "f").key == store.data_key


@pytest.mark.parametrize(
    "content",
    [b"", b"12" * 31, b"12" * 33, b"1" * 63, b"zz" * 32, b"\xff" * 64, b"1" * 9999],
    ids=range(7),
)
def test_an_invalid_key_file_is_reported_without_its_content(
    store: EncryptedStore, content: bytes
) -> None:
    store.key_file.write_bytes(content)
    with pytest.raises(
        SourceError, match=r"invalid master key file: expected 64 hex|cannot be read"
    ) as caught:
        keys_of(store, store.key_file).cipher(KEY_ID, pb.AES256_CTR, "f")
    assert not content or content[:8].decode("latin-1") not in str(caught.value)


def test_a_missing_key_file_is_reported(store: EncryptedStore) -> None:
    with pytest.raises(SourceError, match=r"nowhere: the master key cannot be read \(No such"):
        keys_of(store, store.path / "nowhere").cipher(KEY_ID, pb.AES256_CTR, "f")


@pytest.mark.parametrize(("mode", "warned"), [(0o600, 0), (0o440, 0), (0o604, 1), (0o602, 1)])
def test_a_key_that_others_may_read_draws_a_warning(
    store: EncryptedStore, mode: int, warned: int
) -> None:
    told: list[str] = []
    store.key_file.chmod(mode)
    keys = MasterKeys(store.key_file, read_tikv_config(store.path / "db"), told.append)
    KeyDictionary(store.path / "key.dict", keys).cipher(KEY_ID, pb.AES256_CTR, "f")
    assert len(told) == warned
    assert all("other users can read or change" in line and "chmod o=" in line for line in told)


def test_unknown_methods_and_keys_are_rejected_with_a_specific_error(store: EncryptedStore) -> None:
    keys = keys_of(store, store.key_file)
    with pytest.raises(SourceError, match=r"f\.sst: .*encryption method 9"):
        keys.cipher(KEY_ID, 9, "f.sst")  # type: ignore[arg-type]
    with pytest.raises(SourceError, match="method 0"):
        keys.cipher(KEY_ID, pb.UNKNOWN, "f.sst")
    with pytest.raises(CorruptionError, match=r"f\.sst: .*data key is missing from .*key\.dict"):
        keys.cipher(KEY_ID + 1, pb.AES256_CTR, "f.sst")
    with pytest.raises(CorruptionError, match=r"has 32 bytes, the wrong length for aes128-ctr"):
        keys.cipher(KEY_ID, pb.AES128_CTR, "f.sst")
    (store.path / "key.dict").write_bytes(sealed(b"", store.master_key, method=b"chacha"))
    with pytest.raises(SourceError, match="method 'chacha'"):
        keys_of(store, store.key_file).cipher(KEY_ID, pb.AES256_CTR, "f.sst")


def test_a_data_key_added_after_opening_is_found(store: EncryptedStore) -> None:
    keys = keys_of(store, store.key_file)
    keys.cipher(KEY_ID, pb.AES256_CTR, "f")
    both = pb.KeyDictionary()
    both.keys[KEY_ID].key = store.data_key
    both.keys[KEY_ID + 1].key = bytes(32)
    (store.path / "key.dict").write_bytes(sealed(both.SerializeToString(), store.master_key))
    assert keys.cipher(KEY_ID + 1, pb.AES256_CTR, "f").key == bytes(32)


def test_a_cipher_unavailable_on_this_machine_is_named_in_the_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    from cryptography.exceptions import UnsupportedAlgorithm

    from bkctl.codec.encryption import cipher as module

    def unable(*args: object) -> None:
        raise UnsupportedAlgorithm("no")

    cipher = module.Cipher("sm4-ctr", bytes(16))
    monkeypatch.setattr(module, "BlockCipher", unable)
    with pytest.raises(UsageError, match="sm4-ctr: this machine's OpenSSL library does not"):
        cipher.at(bytes(16), 0)


def test_no_flipped_or_truncated_byte_gives_another_key(store: EncryptedStore) -> None:
    path = store.path / "key.dict"
    whole = path.read_bytes()
    rng = random.Random(3)
    for position in range(len(whole)):
        flipped = bytearray(whole)
        flipped[position] ^= 1 << rng.randrange(8)
        with_crc = header(bytes(flipped[16:]), 1) + flipped[16:]
        for content in (bytes(flipped), whole[:position], with_crc):
            path.write_bytes(content)
            try:
                cipher = keys_of(store, store.key_file).cipher(KEY_ID, pb.AES256_CTR, "f")
            except (CorruptionError, SourceError) as e:
                told = str(e)
            else:
                # Bytes that are nobody's, or whose content nobody asks for.
                told = ""
                assert cipher.key == store.data_key
            assert store.master_key.hex() not in told


def test_keys_never_appear_in_a_repr(store: EncryptedStore) -> None:
    from bkctl.store.encryption.decrypted import FileKey
    from bkctl.store.encryption.master_key import read_master_key

    cipher = keys_of(store, store.key_file).cipher(KEY_ID, pb.AES256_CTR, "f")
    master = read_master_key(store.key_file, lambda message: None)
    shown = repr(FileKey(cipher, bytes(16))) + repr(master) + str(master)
    for key in (store.data_key, store.master_key):
        assert key.hex() not in shown.lower()
        assert repr(key)[2:-1] not in shown
