"""An S3 bucket on loopback that counts its downloads, and can be searched for plaintext."""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress

import boto3
import zstandard

from tests.storage.gcs_sessions import Answer
from tests.storage.servers import FaultProxy, Request, s3_server

CREDENTIALS = {"AWS_ACCESS_KEY_ID": "tester", "AWS_SECRET_ACCESS_KEY": "of-tests"}
_NAME, _PREFIX, _REGION = "bucket", "backups", "us-east-1"
_MOST_HEADER_BYTES = 64


class _Meter(FaultProxy):
    def __init__(self, upstream: str) -> None:
        super().__init__(upstream)
        self.sizes: list[int] = []

    def forward(self, request: Request) -> Answer:
        answer = super().forward(request)
        self.sizes.append(len(answer.body))
        return answer


class Bucket:
    """The repository at `url`. The methods' own requests do not count as downloads."""

    def __init__(self, meter: _Meter) -> None:
        self.url = f"s3://{_NAME}/{_PREFIX}?endpoint={meter.endpoint}&region={_REGION}"
        self._meter = meter
        self._objects = (
            boto3.resource(
                "s3",
                endpoint_url=meter.upstream,
                region_name=_REGION,
                **{name.lower(): value for name, value in CREDENTIALS.items()},
            )
            .Bucket(_NAME)
            .objects
        )
        self._searched: set[tuple[str, str]] = set()

    @property
    def downloaded(self) -> int:
        """The bytes of all answers so far, listings included."""
        return sum(self._meter.sizes)

    def delete_folder(self, name: str) -> int:
        """Delete a folder of the repository, and return the number of its objects."""
        found = list(self._objects.filter(Prefix=f"{_PREFIX}/{name}/"))
        for each in found:
            each.delete()
        return len(found)

    def search(self, secrets: Mapping[str, bytes]) -> list[str]:
        """Describe each of the named `secrets` in an object that is new since the last search."""
        found = []
        for each in self._objects.all():
            if (version := (each.key, each.e_tag)) not in self._searched:
                self._searched.add(version)
                texts = each.key.encode(), *_readings(each.get()["Body"].read())
                shown = (name for name in secrets if any(secrets[name] in e for e in texts))
                found += (f"{each.key} shows {name}" for name in shown)
        return found


@contextmanager
def metered_bucket() -> Iterator[Bucket]:
    """Run an empty bucket, for commands that have the `CREDENTIALS` in their environment."""
    with s3_server() as endpoint, (meter := _Meter(endpoint)).running():
        yield Bucket(meter)


def _readings(stored: bytes) -> Iterator[bytes]:
    """Yield an object's bytes, and whatever can be decompressed after a short header."""
    yield stored
    for start in range(_MOST_HEADER_BYTES):
        for reader in (zlib.decompressobj(), zstandard.ZstdDecompressor().decompressobj()):
            with suppress(zlib.error, zstandard.ZstdError):
                yield reader.decompress(memoryview(stored)[start:])
