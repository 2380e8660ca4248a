"""Check a bucket's S3 Object Lock configuration and an object's retention.

Object Lock requires versioning. Deleting or replacing an object only hides its version, and that
version is what is retained. Deleting it permanently requires its version ID.

Source: Amazon S3 user guide, "Locking objects with Object Lock".
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from botocore.exceptions import ClientError

from bkctl.storage.base import failure
from bkctl.storage.cloud.retention import COMPLIANCE
from bkctl.storage.s3.failures import UNSUPPORTED_STATUSES, http_status, reporting

if TYPE_CHECKING:
    from mypy_boto3_s3 import S3Client


def check_bucket(url: str, client: S3Client, bucket: str, mode: str) -> None:
    """Check that S3 Object Lock can protect the bucket's files in the retention mode `mode`.

    Raises StorageError if it cannot.
    """
    with reporting(
        url, client.meta.endpoint_url, "", "cannot read the bucket's Object Lock configuration"
    ):
        try:
            answer = client.get_object_lock_configuration(Bucket=bucket)
            found: Mapping[str, Any] = answer.get("ObjectLockConfiguration", {})
        except ClientError as e:
            code = e.response.get("Error", {}).get("Code")
            if code == "AccessDenied":
                what = (
                    "permission denied to read the Object Lock configuration, which the "
                    "option retain needs"
                )
                check = "allow s3:GetBucketObjectLockConfiguration, or remove the option retain"
                raise failure(url, "", what, check) from e
            if (
                code != "ObjectLockConfigurationNotFoundError"
                and http_status(e) not in UNSUPPORTED_STATUSES
            ):
                raise
            found = {}
    if found.get("ObjectLockEnabled") != "Enabled":
        what = "the bucket does not have Object Lock enabled, which the option retain needs"
        raise failure(url, "", what, "enable Object Lock, or remove the option retain")
    default = found.get("Rule", {}).get("DefaultRetention", {}).get("Mode")
    if default == COMPLIANCE.upper() and mode != COMPLIANCE:
        # An object that is locked in compliance mode cannot be changed to another mode.
        what = "the bucket locks all files in compliance mode"
        raise failure(url, "", what, "add the option retain-mode=compliance")


def kept_until(found: Mapping[str, Any]) -> float:
    """Return the Unix time until which S3 Object Lock protects an object from deletion.

    The result is infinity for a legal hold, and 0 if the object is not protected.
    """
    if found.get("ObjectLockLegalHoldStatus") == "ON":
        return math.inf
    until = found.get("ObjectLockRetainUntilDate")
    return 0.0 if until is None else float(until.timestamp())
