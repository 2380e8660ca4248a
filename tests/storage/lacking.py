"""Emulate S3-compatible services that omit some features, using a proxy in front of moto."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from tests.storage.gcs_sessions import Answer
from tests.storage.servers import FaultProxy, Request

_CONDITIONS = ("if-match", "if-none-match")
_CHECKSUMS = ("x-amz-checksum-", "x-amz-sdk-checksum-")


@dataclass
class LackingService(FaultProxy):
    """An S3 proxy that rejects disabled features, or with `ignores`, silently ignores them."""

    conditions: bool = True
    checksums: bool = True
    batches: bool = True
    ignores: bool = False
    wants_md5: bool = False
    lacked: Counter[str] = field(default_factory=Counter)

    def forward(self, request: Request) -> Answer:
        if request.method in ("PUT", "DELETE") and not self.conditions:
            if any(request.headers.get(name) for name in _CONDITIONS):
                self.lacked["conditions"] += 1
                if not self.ignores:
                    return _refusal(501, "NotImplemented", "A header you sent is not implemented")
            request = _without(request, _CONDITIONS)
        is_read = request.method in ("GET", "HEAD")
        if not (self.checksums or is_read) and any(
            name.startswith(_CHECKSUMS) for name in request.headers
        ):
            self.lacked["checksums"] += 1
            if not self.ignores:
                return _refusal(400, "InvalidArgument", "x-amz-checksum is not supported")
            request = _without(request, _CHECKSUMS)
        if request.method == "POST" and request.target.endswith("?delete"):
            if not self.batches:
                self.lacked["batches"] += 1
                return _refusal(501, "NotImplemented", "This is not implemented")
            if "content-md5" not in request.headers:
                return _refusal(400, "InvalidRequest", "Missing required header: Content-MD5")
        is_body = request.method == "PUT" and "retention" not in request.target
        if self.wants_md5 and is_body and "content-md5" not in request.headers:
            self.lacked["md5"] += 1
            what = "Content-MD5 HTTP header is required for Put Part requests with Object Lock"
            return _refusal(400, "InvalidRequest", what)
        return super().forward(request)


def _without(request: Request, dropped: tuple[str, ...]) -> Request:
    kept = {name: text for name, text in request.headers.items() if not name.startswith(dropped)}
    return Request(request.method, request.target, kept, lambda: request.body)


def _refusal(status: int, code: str, message: str) -> Answer:
    body = f"<Error><Code>{code}</Code><Message>{message}</Message></Error>".encode()
    return Answer(status, {"Content-Type": "application/xml"}, body)


def refusing(upstream: str) -> LackingService:
    """Emulate a service like Alibaba's or Backblaze's, which rejects conditional writes.

    This one also rejects checksums and batch deletes.
    """
    return LackingService(upstream, conditions=False, checksums=False, batches=False)


def ignoring(upstream: str) -> LackingService:
    """Emulate a service that ignores write conditions, like old MinIO and file system gateways."""
    return LackingService(upstream, conditions=False, checksums=False, ignores=True)


def locking(upstream: str) -> LackingService:
    """Emulate a bucket with Object Lock, which requires Content-MD5 for uploads."""
    return LackingService(upstream, wants_md5=True)


LACKING = {"refusing": refusing, "ignoring": ignoring, "locking": locking}
