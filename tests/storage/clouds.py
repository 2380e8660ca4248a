"""Provide a test server for each cloud service, which is started when it is first needed."""

from __future__ import annotations

import base64
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import TracebackType
from typing import Self

import boto3
import pytest
from azure.core.credentials import AzureNamedKeyCredential
from azure.storage.blob import ContainerClient
from botocore.config import Config

from tests.storage.servers import free_port, gcs_server, running, s3_server

CLOUDS = ("gcs", "s3", "azblob")
AZURE_ACCOUNT = "testaccount"
AZURE_KEY = base64.b64encode(b"of tests").decode()
MINIO_USER, MINIO_SECRET = "tester", "of-tests"

# Where `make azurite` puts it.
_AZURITE = Path(os.environ.get("XDG_CACHE_HOME", "~/.cache"), "bkctl/azurite/node_modules/.bin")
_OPTIONS = {
    "gcs": "",
    "s3": "&access-key=a&secret-access-key=b&region=us-east-1",
    "minio": f"&access-key={MINIO_USER}&secret-access-key={MINIO_SECRET}&region=us-east-1",
    "azblob": f"&account-name={AZURE_ACCOUNT}&account-key={AZURE_KEY}",
}


@contextmanager
def azblob_server() -> Iterator[str]:
    """Run Azurite with a container `bucket`; give its endpoint."""
    path = f"{_AZURITE.expanduser()}{os.pathsep}{os.environ['PATH']}"
    command = shutil.which("azurite-blob", path=path)
    if command is None:
        pytest.skip("Azurite is not installed (make azurite)")
    port = free_port()
    setting = ("env", f"AZURITE_ACCOUNTS={AZURE_ACCOUNT}:{AZURE_KEY}")
    options = ("--inMemoryPersistence", "--loose", "--silent", "--disableTelemetry")
    with running([*setting, command, "--blobPort", str(port), *options], port) as endpoint:
        with ContainerClient(
            f"{endpoint}/{AZURE_ACCOUNT}",
            "bucket",
            credential=AzureNamedKeyCredential(AZURE_ACCOUNT, AZURE_KEY),
            api_version="2021-12-02",
        ) as container:
            container.create_container()
        yield endpoint


@contextmanager
def minio_server() -> Iterator[str]:
    """Run MinIO, which checks signatures as moto does not, with a bucket `bucket`."""
    command = shutil.which("minio")
    if command is None:
        pytest.skip("MinIO is not installed")
    port = free_port()
    settings = (f"MINIO_ROOT_USER={MINIO_USER}", f"MINIO_ROOT_PASSWORD={MINIO_SECRET}")
    with (
        tempfile.TemporaryDirectory() as folder,
        running(
            ["env", *settings, command, "server", "--address", f"127.0.0.1:{port}", folder], port
        ) as endpoint,
    ):
        client = boto3.client(
            "s3",
            endpoint_url=endpoint,
            region_name="us-east-1",
            aws_access_key_id=MINIO_USER,
            aws_secret_access_key=MINIO_SECRET,
            # MinIO listens before it is initialized, and answers 503 until then.
            config=Config(retries={"mode": "standard", "total_max_attempts": 12}),
        )
        client.create_bucket(Bucket="bucket")
        yield endpoint


_SERVERS = {"gcs": gcs_server, "s3": s3_server, "azblob": azblob_server, "minio": minio_server}


class Endpoints:
    """Starts each kind of storage server on first lookup, and stops all of them on exit."""

    def __init__(self) -> None:
        self._stack = ExitStack()
        self._started: dict[str, str] = {}

    def __getitem__(self, kind: str) -> str:
        if kind not in self._started:
            self._started[kind] = self._stack.enter_context(_SERVERS[kind]())
        return self._started[kind]

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        tb: TracebackType | None,
    ) -> None:
        self._stack.close()


def url_of(kind: str, endpoint: str, prefix: str, options: str = "") -> str:
    """Return the storage URL of `prefix` in the test bucket of the `kind` server at `endpoint`."""
    account = f"/{AZURE_ACCOUNT}" if kind == "azblob" else ""
    scheme = "s3" if kind == "minio" else kind
    return f"{scheme}://bucket/{prefix}?endpoint={endpoint}{account}{_OPTIONS[kind]}{options}"
