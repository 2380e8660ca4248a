"""Provide buckets that enforce the policies in examples/policies, for each role.

MinIO enforces its policies itself. It lacks Amazon's conditions on overwrites, so a proxy evaluates
those, and another one Google's documented permissions.
"""

import json
import re
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from urllib.parse import parse_qs, quote, unquote, urlencode, urlsplit

import boto3

from tests.storage.clouds import MINIO_SECRET, MINIO_USER, minio_server, url_of
from tests.storage.gcs_sessions import Answer, GcsSessions
from tests.storage.servers import FaultProxy, gcs_server

FOLDER, PREFIX = Path(__file__).parents[2] / "examples/policies", "backups"
GCS_ROLES = {
    "roles/storage.objectViewer": {"get", "list"},
    "roles/storage.objectCreator": {"create"},
    "roles/storage.objectUser": {"get", "list", "create", "delete", "update"},
}


@dataclass
class Bucket:
    """The URL, the proxy and, for MinIO, a client of the roles `job` and `prune`."""

    urls: dict = field(default_factory=dict)
    proxies: dict = field(default_factory=dict)
    clients: dict = field(default_factory=dict)


def policy(name):
    text = (FOLDER / f"{name}.json").read_text()
    return json.loads(text.replace("BUCKET", "bucket").replace("PREFIX", PREFIX))


def _client(service, endpoint, key=MINIO_USER, secret=MINIO_SECRET, token=None):
    return boto3.Session(key, secret, token, "us-east-1").client(service, endpoint_url=endpoint)


@contextmanager
def guarded(kind, *, may_delete=True):
    """Yield a Bucket of `gcs`, `amazon` or `minio`. The job may delete nothing, if so specified."""
    bucket = Bucket()
    with ExitStack() as stack:
        endpoint = stack.enter_context(gcs_server() if kind == "gcs" else minio_server())
        for role in ("job", "prune"):
            proxy = FaultProxy(endpoint, sessions=GcsSessions() if kind == "gcs" else None)
            bucket.proxies[role] = stack.enter_context(proxy.running())
            bucket.urls[role] = url_of("gcs" if kind == "gcs" else "minio", proxy.endpoint, PREFIX)
            if kind == "gcs":
                own = [e for e in policy("gcs")["bindings"] if role.upper() in e["members"][0]]
                own = [each for each in own if may_delete or "condition" not in each]
                proxy.forward = partial(_google, own, proxy, proxy.forward)
                continue
            own = policy("s3-job-versioned" if (kind, role) == ("minio", "job") else f"s3-{role}")
            if not may_delete and role == "job":
                own["Statement"][-1]["Action"].remove("s3:DeleteObject")
            if kind == "amazon":
                proxy.forward = partial(_amazon, own, proxy.forward)
            else:
                _assume(bucket, role, own)
        if kind == "minio":
            _client("s3", endpoint).put_bucket_versioning(
                Bucket="bucket", VersioningConfiguration={"Status": "Enabled"}
            )
        yield bucket


def _assume(bucket, role, document):
    proxy = bucket.proxies[role]
    given = _client("sts", proxy.upstream).assume_role(
        RoleArn="arn:aws:iam::0:role/unused", RoleSessionName=role, Policy=json.dumps(document)
    )["Credentials"]
    secrets = given["AccessKeyId"], given["SecretAccessKey"], given["SessionToken"]
    options = dict(zip(("access-key", "secret-access-key", "session-token"), secrets, strict=True))
    options |= {"endpoint": proxy.endpoint, "region": "us-east-1"}
    bucket.urls[role] = f"s3://bucket/{PREFIX}?{urlencode(options)}"
    bucket.clients[role] = _client("s3", proxy.upstream, *secrets)


def _amazon(document, forward, request):
    url, method = urlsplit(request.target), request.method
    query, paths = parse_qs(url.query, keep_blank_values=True), [unquote(url.path).strip("/")]
    if "delete" in query:
        action = "DeleteObject"
        paths = [f"bucket/{key}" for key in re.findall("<Key>(.*?)</Key>", request.body.decode())]
    elif paths == ["bucket"]:
        action = "ListBucketMultipartUploads" if "uploads" in query else "ListBucket"
    elif method == "DELETE":
        action = "AbortMultipartUpload" if "uploadId" in query else "DeleteObject"
    else:
        action = "GetObject" if method in ("GET", "HEAD") else "PutObject"
    facts = {
        ("Null", "s3:if-none-match"): "if-none-match" not in request.headers,
        ("Bool", "s3:ObjectCreationOperation"): not query.keys() & {"uploads", "partNumber"},
    }
    patterns = [
        pattern
        for each in document["Statement"]
        if f"s3:{action}" in each["Action"]
        and all(
            facts[operator, key] == json.loads(value)
            for operator, keys in each.get("Condition", {}).items()
            for key, value in keys.items()
        )
        for pattern in each["Resource"]
    ]
    if all(any(fnmatchcase(f"arn:aws:s3:::{path}", e) for e in patterns) for path in paths):
        return forward(request)
    body = b"<Error><Code>AccessDenied</Code></Error>"
    return Answer(403, {"Content-Type": "application/xml"}, body)


def _google(bindings, proxy, forward, request):
    url = urlsplit(request.target)
    query, names = parse_qs(url.query), [unquote(url.path.partition("/o/")[2])]
    if "upload_id" in query:
        return forward(request)  # The session's start was authorized.
    if url.path.startswith("/batch"):
        needed = {"delete"}
        names = map(unquote, re.findall(r"DELETE \S+/o/([^?\s]+)", request.body.decode()))
    elif "uploadType" in query:
        names = [re.search(rb'"name": "(.*?)"', request.body)[1].decode()]
        found = proxy._send("GET", f"/storage/v1/b/bucket/o/{quote(names[0], safe='')}", {}, b"")
        needed = {"create", "delete"} if found.status == 200 else {"create"}
    else:
        rights = {"GET": "get" if names[0] else "list", "DELETE": "delete", "PATCH": "update"}
        needed = {rights[request.method]}
    for name in names:
        resource = f"projects/_/buckets/bucket/objects/{name}"
        roles = (each["role"] for each in bindings if _holds(each.get("condition"), resource))
        if needed.difference(*map(GCS_ROLES.get, roles)):
            body = b'{"error": {"code": 403, "message": "Access denied."}}'
            return Answer(403, {"Content-Type": "application/json"}, body)
    return forward(request)


def _holds(condition, resource):
    def holds(term):
        form, text = re.sub("'.+?'", "X", term, count=1), term.split("'")[1]
        before, _, after = text.partition("{name}")
        extracted, found, _ = resource.partition(before)[2].partition(after or "\0")
        return {
            "resource.name == X": resource == text,
            "resource.name.startsWith(X)": resource.startswith(text),
            "resource.name.extract(X) != ''": bool(found and extracted),
        }[form]

    return condition is None or any(map(holds, condition["expression"].split(" || ")))
