"""A store whose master key is in a KMS is read with its unwrapped data key."""

from __future__ import annotations

import base64
from pathlib import Path

import pytest

from bkctl.codec.proto import encryptionpb_pb2 as pb
from bkctl.commands.options.source.store import SourceAccess
from bkctl.errors import SourceError
from bkctl.store.encryption.kms import parse_data_key
from bkctl.store.encryption.master_key import read_data_key
from tests.store.at_rest import KEY_ID, EncryptedStore
from tests.support.store.master_keys import configure, keys_of

KEY = b" " + b"\xfb\xff" * 15 + b"\n"
WRAPPED = b"wrapped \xff\x00 key"


def kms_store(path: Path, key: bytes, vendor: bytes = b"AWS") -> EncryptedStore:
    path.mkdir()
    store = EncryptedStore(path)
    store.write_key_dict(key, kms_vendor=vendor, kms_ciphertext_key=WRAPPED)
    return store


def test_the_key_is_accepted_as_people_save_it() -> None:
    text = base64.b64encode(KEY)
    forms = [KEY, KEY.hex().encode(), KEY.hex(" ").upper().encode(), text, b'"%b"' % text]
    for form in (*forms, base64.urlsafe_b64encode(KEY).rstrip(b"=")):
        assert {parse_data_key(form + end) for end in (b"", b"\n", b"\r\n")} == {KEY}
    assert parse_data_key(text.decode().encode("utf-16")) == KEY
    for invalid in (b"", KEY[:-1], KEY + b"x", b"z" * 64, base64.b64encode(KEY * 2)):
        assert parse_data_key(invalid) is None


@pytest.mark.parametrize(
    ("vendor", "settings", "expected"),
    [
        (b"AWS", 'region = "eu-west-1"', "aws kms decrypt --region eu-west-1 "),
        (b"gcp", 'key-id = "projects/p/k"', "gcloud kms decrypt --key projects/p/k "),
        (b"gcp", 'key-id = "a; b"', "--key 'a; b' "),
        (b"azure", 'key-id = "k"\nazure.keyvault-url = "https://v/"', "--id https://v/keys/k "),
        (b"azure", "", "replace the words in capitals"),
        (b"other", "", "The wrapped key in Base64 is"),
    ],
)
def test_the_error_has_the_command(
    tmp_path: Path, vendor: bytes, settings: str, expected: str
) -> None:
    store = kms_store(tmp_path / "data", KEY, vendor)
    configure(store, f'type = "kms"\n{settings}')
    with pytest.raises(SourceError) as raised:
        keys_of(store, None).cipher(KEY_ID, pb.AES256_CTR, "f")
    for part in (expected, base64.b64encode(WRAPPED).decode(), "--data-key"):
        assert part in str(raised.value)


def test_each_store_finds_its_key_in_any_order(tmp_path: Path) -> None:
    keys = {"a": KEY, "b": KEY[::-1]}
    stores = [kms_store(tmp_path / name, key) for name, key in keys.items()]
    for name, key in keys.items():
        (tmp_path / f"{name}.key").write_bytes(base64.b64encode(key))
    (tmp_path / "c").mkdir()
    stores.append(EncryptedStore(tmp_path / "c"))
    stores[2].write_key_dict(stores[2].master_key)
    access = SourceAccess(
        master_key=stores[2].key_file, data_key=[tmp_path / "b.key", tmp_path / "a.key"]
    )
    for store, options in zip(stores, access.openings([s.path for s in stores]), strict=True):
        keys_of(store, options.master_key).cipher(KEY_ID, pb.AES256_CTR, "f")
    with pytest.raises(SourceError, match="no specified key file has its data key"):
        keys_of(stores[0], tmp_path / "b.key").cipher(KEY_ID, pb.AES256_CTR, "f")


@pytest.mark.parametrize("text", [KEY.hex(), base64.b64encode(KEY).decode()])
def test_a_key_in_place_of_its_file_is_not_shown(text: str) -> None:
    with pytest.raises(SourceError, match="looks like a key") as raised:
        read_data_key(Path(text), print)
    assert text[:12] not in str(raised.value)
