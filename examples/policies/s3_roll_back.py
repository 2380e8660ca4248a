"""Bring back the backups' files that were replaced or deleted in a versioned S3 bucket.

    python s3_roll_back.py BUCKET PREFIX 2026-11-23T10:15:00+00:00

Each file gets the content that it had at that time, or its first content if it is newer. No version
is removed. This needs botocore, which reads the credentials and AWS_ENDPOINT_URL.
"""

import re
import sys
from collections import defaultdict
from datetime import datetime
from typing import Any

import botocore.session

_STATE = re.compile(r"bkctl\.lock$|\.bkctl-|[^/]+/(checkpoint|parts|parts-done)/")
# A copy would get the bucket's defaults for these.
_KEPT = "StorageClass", "ServerSideEncryption", "SSEKMSKeyId", "BucketKeyEnabled"


def roll_back(client: Any, bucket: str, prefix: str, time: datetime) -> None:
    """Copy earlier versions over the current ones, and name the backups that are newer."""
    histories = defaultdict(list)
    for page in client.get_paginator("list_object_versions").paginate(Bucket=bucket, Prefix=prefix):
        for each in (*page.get("Versions", ()), *page.get("DeleteMarkers", ())):
            if not _STATE.match(each["Key"].removeprefix(prefix)):
                histories[each["Key"]].append(each)
    # A backupmeta publishes its backup, so it comes last.
    for key in sorted(histories, key=lambda key: key.endswith("/backupmeta")):
        history = sorted(histories[key], key=lambda each: each["LastModified"], reverse=True)
        wanted = next((each for each in history if each["LastModified"] <= time), history[-1])
        if "ETag" in wanted and not wanted["IsLatest"]:
            source = {"Bucket": bucket, "Key": key, "VersionId": wanted["VersionId"]}
            kept = {
                name: value for name, value in client.head_object(**source).items() if name in _KEPT
            }
            client.copy_object(Bucket=bucket, Key=key, CopySource=source, **kept)
            print(f"restored {key!a}")
        if key.endswith("/backupmeta") and wanted["LastModified"] > time:
            print(f"newer, so it may be forged: {key!a}")


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    roll_back(
        botocore.session.get_session().create_client("s3"),
        sys.argv[1],
        f"{sys.argv[2].strip('/')}/".lstrip("/"),
        datetime.fromisoformat(sys.argv[3].replace("Z", "+00:00")).astimezone(),
    )
