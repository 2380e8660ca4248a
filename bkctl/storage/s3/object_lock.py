"""Object lock of S3: whether a bucket has it, and until when it keeps an object.

It goes with versions. What is deleted or replaced is a version that nobody sees, and only that is
kept: to delete it, its version must be named.

Source: Amazon S3 user guide, "Locking objects with Object Lock".
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from botocore.exceptions import ClientError

from bkctl.storage.base import failure
from bkctl.storage.cloud.retention import COMPLIANCE
from bkctl.storage.s3.failures import LACKING, reporting, status_of

if TYPE_CHECKING:
    from mypy_boto3_s3 import S3Client


def check_bucket(url: str, client: S3Client, bucket: str, mode: str) -> None:
    """Raise StorageError unless files in the bucket can be locked in this mode."""
    with reporting(url, client.meta.endpoint_url, "", "cannot be asked for its object lock"):
        try:
            answer = client.get_object_lock_configuration(Bucket=bucket)
            found: Mapping[str, Any] = answer.get("ObjectLockConfiguration", {})
        except ClientError as e:
            code = e.response.get("Error", {}).get("Code")
            if code == "AccessDenied":
                what = "may not be asked for its object lock, which the option retain needs"
                check = "allow s3:GetBucketObjectLockConfiguration, or leave it out"
                raise failure(url, "", what, check) from e
            if code != "ObjectLockConfigurationNotFoundError" and status_of(e) not in LACKING:
                raise
            found = {}
    if found.get("ObjectLockEnabled") != "Enabled":
        what = "the bucket has no object lock, so the option retain cannot be met"
        raise failure(url, "", what, "turn it on, or leave the option out")
    default = found.get("Rule", {}).get("DefaultRetention", {}).get("Mode")
    if default == COMPLIANCE.upper() and mode != COMPLIANCE:
        # What is locked so already cannot be locked in any other way.
        what = "the bucket locks all files in compliance mode"
        raise failure(url, "", what, "add the option retain-mode=compliance")


def kept_until(found: Mapping[str, Any]) -> float:
    """Until when an object is locked, as ObjectInfo has it, by an answer that describes it."""
    if found.get("ObjectLockLegalHoldStatus") == "ON":
        return math.inf
    until = found.get("ObjectLockRetainUntilDate")
    return 0.0 if until is None else float(until.timestamp())
