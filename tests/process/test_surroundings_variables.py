"""Test environment variables with line breaks and other stray characters."""

from __future__ import annotations

import os

import pytest
from google.oauth2.credentials import Credentials

from bkctl.errors import UsageError
from bkctl.process.host.surroundings import trim_variables
from bkctl.storage.azure.backend import _key_options
from bkctl.storage.url import load_backend, open_storage, parse_storage
from tests.storage.clouds import AZURE_KEY
from tests.storage.gcs_sessions import Answer
from tests.storage.refusals import SECRET, refused, retrying
from tests.storage.servers import FaultProxy
from tests.support.console import process

EMPTY = b"<ListBucketResult><Name>b</Name><IsTruncated>false</IsTruncated></ListBucketResult>"


@pytest.fixture(autouse=True)
def environment(tmp_path):
    """Start with made-up S3 keys, and no other settings of a cloud."""
    load_backend(parse_storage("gcs://bucket"))  # Its import sets a variable that must stay.
    before = dict(os.environ)
    for name in before:
        if name.startswith(("AWS_", "AZURE_")) or name.lower().endswith("_proxy"):
            del os.environ[name]
    os.environ.update(HOME=str(tmp_path), AWS_EC2_METADATA_DISABLED="true")
    os.environ.update(AWS_ACCESS_KEY_ID="id", AWS_SECRET_ACCESS_KEY="secret")
    yield
    os.environ.clear()
    os.environ.update(before)


@pytest.fixture
def service():
    """A service with an empty listing, which collects each request's headers in `seen`."""
    with FaultProxy("").running() as server:
        server.seen = []
        server.forward = lambda request: (
            server.seen.append(request.headers)
            or (Answer(200, {}, EMPTY) if "prefix=" in request.target else Answer(404, {}, b""))
        )
        yield server


@pytest.mark.parametrize(
    ("name", "value", "trimmed"),
    [
        ("AWS_SECRET_ACCESS_KEY", "a b \r\n", "a b "),
        ("AWS_PROFILE", " backup \n", "backup"),
        ("AZURE_STORAGE_KEY", "YQ==\n", "YQ=="),
        ("AZURE_CLIENT_SECRET", "a\r", "a"),
        ("GOOGLE_APPLICATION_CREDENTIALS", "/key.json\n", "/key.json"),
        ("https_proxy", "http://u:p@proxy\n", "http://u:p@proxy"),
        ("BKCTL_TIDB_PASSWORD", " a\n", " a"),
        ("AZURE_ENCRYPTION_KEY", "k" * 31 + "\n", "k" * 31 + "\n"),
        ("OTHER", "a\n", "a\n"),
    ],
)
def test_only_white_space_that_cannot_be_meant_is_removed(name, value, trimmed):
    os.environ[name] = value
    trim_variables()
    assert os.environ[name] == trimmed


def test_the_program_signs_with_the_trimmed_values(service):
    variables = {
        "AWS_ACCESS_KEY_ID": "id\n",
        "AWS_SESSION_TOKEN": "token\r\n",
        "AWS_DEFAULT_REGION": "eu-west-1\n",
        "AWS_ENDPOINT_URL": f"{service.endpoint}\r",
    }
    done = process("list", "--storage", "s3://bucket/p\n", env=os.environ | variables)
    assert service.seen, done.stderr
    for headers in service.seen:
        assert "Credential=id/" in headers["authorization"]
        assert "/eu-west-1/" in headers["authorization"]
        assert headers["x-amz-security-token"] == "token"


@pytest.mark.parametrize("key", ["k" * 32, "k" * 31 + "\n"])
def test_an_encryption_key_keeps_its_32_bytes(key):
    hashes = set()
    for end in ("", "\n", "\r\n"):
        os.environ["AZURE_ENCRYPTION_KEY"] = key + end
        hashes.add(_key_options(parse_storage("azblob://bucket"))["cpk"].key_hash)
    assert len(hashes) == 1


STRAY = pytest.mark.parametrize("stray", ["\n", "\udcff"], ids=["line break", "not text"])


@STRAY
@pytest.mark.parametrize("name", ["AWS_ACCESS_KEY_ID", "AWS_SESSION_TOKEN"])
def test_a_malformed_variable_is_named_if_it_is_used(service, name, stray):
    os.environ[name] = f"{SECRET}{stray}{SECRET}"
    url = f"s3://bucket/p?endpoint={service.endpoint}"
    with pytest.raises(UsageError, match=name) as raised:
        retrying(url)
    assert SECRET not in str(raised.value)
    assert retrying(f"{url}&access-key=a&secret-access-key=b")[0].list_folders() == ()


def test_an_s3_key_that_cannot_be_sent_is_not_retried(service, tmp_path):
    file = tmp_path / ".aws" / "credentials"
    file.parent.mkdir()
    file.write_text(f"[a]\naws_access_key_id={SECRET}\n  {SECRET}\naws_secret_access_key=b\n")
    url = f"s3://bucket/p?endpoint={service.endpoint}&profile=a"
    storage, clock = retrying(url)
    refused(storage, "a character that no request can contain")
    assert (clock.slept, service.seen) == ([], [])
    file.write_bytes(b"[a]\r\naws_access_key_id=a\r\naws_secret_access_key=b\r\n")
    assert retrying(url)[0].list_folders() == ()


@STRAY
def test_an_azure_account_that_cannot_be_sent_is_not_retried(service, stray):
    os.environ.update(AZURE_STORAGE_ACCOUNT=f"a{stray}b", AZURE_STORAGE_KEY=AZURE_KEY)
    storage, clock = retrying(f"azblob://bucket/p?endpoint={service.endpoint}/account")
    refused(storage, "a character that no request can contain")
    assert (clock.slept, service.seen) == ([], [])


def test_a_gcs_token_that_cannot_be_sent_is_not_retried(service, tmp_path):
    key = tmp_path / "key.json"
    url = f"gcs://bucket/p?endpoint={service.endpoint}&credentials-file={key}"
    key.write_text("{}")
    with pytest.MonkeyPatch.context() as patch:
        token = Credentials(f"{SECRET}\n{SECRET}")
        patch.setattr("google.auth.load_credentials_from_dict", lambda *_, **__: (token, None))
        storage, clock = retrying(url)
    refused(storage, "a character that no request can contain")
    assert (clock.slept, service.seen) == ([], [])


def test_a_malformed_tenant_is_reported(service):
    os.environ.update(AZURE_CLIENT_ID="a", AZURE_CLIENT_SECRET="b", AZURE_TENANT_ID="c\nd")
    url = f"azblob://bucket?endpoint={service.endpoint.replace('http', 'https')}"
    with pytest.raises(UsageError, match="check AZURE_TENANT_ID"):
        open_storage(parse_storage(url))
