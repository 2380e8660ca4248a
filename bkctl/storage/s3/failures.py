"""What the exceptions of Amazon's client mean, as errors of ours."""

from __future__ import annotations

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
    NoCredentialsError,
    PartialCredentialsError,
    ResponseStreamingError,
    SSOError,
    TokenRetrievalError,
)
from botocore.parsers import ResponseParserError

from bkctl.errors import StorageError
from bkctl.storage.base import TransientError, failure
from bkctl.storage.cloud.failures import damaged, network_failure, status_failure

_TRANSIENT_CODES = frozenset(
    {
        "BadDigest",
        "ConditionalRequestConflict",
        "IncompleteBody",
        "InternalError",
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
LACKING = frozenset({400, 405, 501})
"""What services answer to a request that they do not know."""

_EXPIRED = ("ExpiredToken", "ExpiredTokenException", "TokenRefreshRequired")
_DAMAGES = (IncompleteReadError, ResponseParserError, ValueError, KeyError, RecursionError)
_CREDENTIALS = "check the access key, its secret and the session token"
_CODE_CHECKS = {
    "AuthorizationHeaderMalformed": "check the region option",
    **dict.fromkeys(_EXPIRED, "the session token has expired; get a new one"),
    "IllegalLocationConstraintException": "check the region option",
    "InvalidAccessKeyId": _CREDENTIALS,
    "InvalidObjectState": (
        "bring the backup's files back from the archive first (aws s3api restore-object)"
    ),
    "InvalidToken": _CREDENTIALS,
    "PathStyleDomainForbidden": "add the option force-path-style=false",
    "PermanentRedirect": "check the region and endpoint options",
    "RequestTimeTooSkewed": "set this machine's clock",
    "SecondLevelDomainForbidden": "add the option force-path-style=false",
    "SignatureDoesNotMatch": _CREDENTIALS,
}


class ExpiredTokenError(StorageError):
    """The session token is no longer valid; there may be a newer one by now."""


@contextmanager
def reporting(url: str, endpoint: str, name: str, what: str, check: str = "") -> Iterator[None]:
    """Turn the client's exceptions into StorageError; `what` says what cannot be done.

    `url` and `name` tell of which object, `endpoint` who was asked. `check` is what to check where
    a request is refused, if more is known than the answer tells.
    """
    try:
        yield
    except StorageError:
        raise
    except ClientError as e:
        raise _answer_failure(url, name, what, e, check) from e
    except (NoCredentialsError, PartialCredentialsError) as e:
        check = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, a profile, or the options"
        raise failure(url, name, f"{what} (there are no credentials)", check) from e
    except CredentialRetrievalError as e:
        raise late_credentials(url, name, what) from e
    except (TokenRetrievalError, SSOError) as e:
        check = "log in again, or check the profile"
        raise failure(url, name, f"{what} (credentials cannot be got)", check) from e
    except _DAMAGES as e:
        raise damaged(url, name, f"{what} (the answer came damaged)") from e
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
    said = error.response.get("Error", {})
    code = str(said.get("Code", ""))
    message = str(said.get("Message", ""))
    told = status_failure(
        url,
        name,
        what,
        status_of(error),
        f"{code} {message}" if code and not code.isdigit() else message,
        transient=code in _TRANSIENT_CODES,
        check=check or _CODE_CHECKS.get(code, ""),
        retry_after=error.response.get("ResponseMetadata", {})
        .get("HTTPHeaders", {})
        .get("retry-after"),
    )
    return ExpiredTokenError(str(told)) if code in _EXPIRED else told


def late_credentials(url: str, name: str, what: str) -> TransientError:
    """Those of a machine or container may come a little later than it does."""
    check = "check the profile, and the role of this machine or container"
    return TransientError(str(failure(url, name, f"{what} (credentials cannot be got)", check)))


def is_lacking(error: ClientError) -> bool:
    """Whether a service knows nothing of what a request asked for."""
    return (
        status_of(error) == 501 or error.response.get("Error", {}).get("Code") == "NotImplemented"
    )


def status_of(error: ClientError) -> int:
    """The HTTP status of an answer; 0 if it had none."""
    return int(error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0))
