"""Convert botocore exceptions into StorageErrors."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

import urllib3
from botocore.exceptions import (
    BotoCoreError,
    ClientError,
    ConnectionError,
    CredentialRetrievalError,
    HTTPClientError,
    IncompleteReadError,
    MetadataRetrievalError,
    NoCredentialsError,
    PartialCredentialsError,
    ResponseStreamingError,
    SSOError,
    TokenRetrievalError,
)
from botocore.parsers import ResponseParserError

from bkctl.errors import StorageError
from bkctl.storage.base import TransientError, UnavailableError, failure
from bkctl.storage.cloud.failures import (
    CHECK_KEY,
    damaged,
    missing_right,
    network_failure,
    reporting_invalid_requests,
    status_failure,
)
from bkctl.storage.on_host import this_host

_TRANSIENT_CODES = frozenset(
    {
        "BadDigest",
        "ConditionalRequestConflict",
        "IncompleteBody",
        "InternalError",
        "KMS.DependencyTimeoutException",
        "KMS.KeyUnavailableException",
        "KMS.KMSInternalException",
        "KMS.ThrottlingException",
        "OperationAborted",
        "RequestTimeout",
        "ServiceUnavailable",
        "SlowDown",
        "Throttling",
        "ThrottlingException",
        "XAmzContentChecksumMismatch",
        "XAmzContentSHA256Mismatch",
    }
)
UNSUPPORTED_STATUSES = frozenset({400, 405, 501})
"""The HTTP statuses with which services reject a request that they do not support."""

_EXPIRED = ("ExpiredToken", "ExpiredTokenException", "TokenRefreshRequired")
_DAMAGES = (IncompleteReadError, ResponseParserError, ValueError, KeyError, RecursionError)
_CREDENTIALS = "check the access key, its secret and the session token"
_KMS_RIGHTS = "kms:GenerateDataKey and kms:Decrypt for the KMS key that is used"
# The actions of the operations that have another name in a policy.
_ACTIONS = {
    **dict.fromkeys(
        ("CreateMultipartUpload", "UploadPart", "CompleteMultipartUpload"), "PutObject"
    ),
    **dict.fromkeys(("GetObject", "HeadObject"), "GetObject and s3:ListBucket"),
    "DeleteObjects": "DeleteObject",
    **dict.fromkeys(("ListObjects", "ListObjectsV2"), "ListBucket"),
}
_CODE_CHECKS = {
    "AuthorizationHeaderMalformed": "check the region option",
    **dict.fromkeys(_EXPIRED, "the session token has expired; get a new one"),
    "IllegalLocationConstraintException": "check the region option",
    "InvalidAccessKeyId": _CREDENTIALS,
    "InvalidObjectState": (
        "restore the backup's files from the archive storage class first (aws s3api restore-object)"
    ),
    "InvalidToken": _CREDENTIALS,
    "PathStyleDomainForbidden": "add the option force-path-style=false",
    "PermanentRedirect": "check the region and endpoint options",
    "RequestTimeTooSkewed": (
        "the local time differs too much from the service's; set this machine's clock"
    ),
    "SecondLevelDomainForbidden": "add the option force-path-style=false",
    "SignatureDoesNotMatch": _CREDENTIALS,
}


class ExpiredTokenError(UnavailableError):
    """An error raised when S3 rejects a request because the AWS session token has expired.

    Loading the credentials again may provide a newer token.
    """


class MissingCredentialsError(TransientError):
    """An error raised when a client has no credentials, but a new client may get some.

    botocore asks the machine's metadata service once, and takes its outage for a missing role.
    """


@contextmanager
def reporting(url: str, endpoint: str, name: str, what: str, check: str = "") -> Iterator[None]:
    """Convert S3 client exceptions that are raised in a `with` block into StorageError.

    The arguments are used in the error message:

      url, name  the storage URL and the object's name
      endpoint   the service's address
      what       a phrase that says which operation failed, such as "cannot be written"
      check      advice for the user, which replaces the default advice for a refused request
    """
    try:
        with reporting_invalid_requests(url, name, what):
            yield
    except StorageError:
        raise
    except ClientError as e:
        raise _answer_failure(url, name, what, e, check) from e
    except (NoCredentialsError, PartialCredentialsError) as e:
        check = (
            "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or the URL option profile, or "
            "the URL options access-key and secret-access-key"
        )
        if profile := this_host().profile or os.environ.get("AWS_PROFILE"):
            check = f"set up the AWS profile {profile} with credentials on that machine"
        what = f"{what} (there are no credentials)"
        is_disabled = os.environ.get("AWS_EC2_METADATA_DISABLED", "").lower() == "true"
        if is_disabled or isinstance(e, PartialCredentialsError):
            raise failure(url, name, what, check) from e
        check = f"{check}; on a cloud machine, check its role and its metadata service"
        raise MissingCredentialsError(str(failure(url, name, what, check))) from e
    except (CredentialRetrievalError, MetadataRetrievalError) as e:
        raise credentials_unavailable_error(url, name, what) from e
    except (TokenRetrievalError, SSOError) as e:
        check = "log in again, or check the profile"
        raise failure(url, name, f"{what} (credentials cannot be obtained)", check) from e
    except _DAMAGES as e:
        raise damaged(url, name, f"{what} (the response is malformed)") from e
    except (
        ConnectionError,
        HTTPClientError,
        ResponseStreamingError,
        urllib3.exceptions.HTTPError,
        OSError,
    ) as e:
        raise network_failure(url, name, what, endpoint, e) from e
    except BotoCoreError as e:
        what = f"{what} ({type(e).__name__})"
        raise failure(url, name, what, "check the options in the storage URL") from e


def _answer_failure(url: str, name: str, what: str, error: ClientError, check: str) -> StorageError:
    details = error.response.get("Error", {})
    code = str(details.get("Code", ""))
    message = str(details.get("Message", ""))
    is_key_unusable = code.upper().startswith("KMS") and code not in _TRANSIENT_CODES
    if code == "AccessDenied" and not check:
        action = f"s3:{_ACTIONS.get(error.operation_name, error.operation_name)}"
        check = missing_right(_KMS_RIGHTS if "kms:" in message else action)
    storage_error = status_failure(
        url,
        name,
        what,
        http_status(error),
        f"{code} {message}" if code and not code.isdigit() else message,
        transient=code in _TRANSIENT_CODES,
        denied=is_key_unusable or code in ("AccessDenied", "InvalidObjectState"),
        check=check or _CODE_CHECKS.get(code, CHECK_KEY if is_key_unusable else ""),
        retry_after=error.response.get("ResponseMetadata", {})
        .get("HTTPHeaders", {})
        .get("retry-after"),
    )
    return ExpiredTokenError(str(storage_error)) if code in _EXPIRED else storage_error


def credentials_unavailable_error(url: str, name: str, what: str) -> TransientError:
    """Build the error for AWS credentials that cannot be obtained.

    The error is retryable, because a machine or container may get its credentials shortly after it
    starts.
    """
    check = "check the profile, and the role of this machine or container"
    return TransientError(
        str(failure(url, name, f"{what} (credentials cannot be obtained)", check))
    )


def is_not_implemented(error: ClientError) -> bool:
    """Return whether the service rejected a request as not implemented."""
    return (
        http_status(error) == 501 or error.response.get("Error", {}).get("Code") == "NotImplemented"
    )


def http_status(error: ClientError) -> int:
    """Return the HTTP status of an error response, or 0 if it has none."""
    return int(error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0))
