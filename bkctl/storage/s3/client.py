"""Create the S3 client with its endpoint, credentials and request settings.

With `role-arn`, the base credentials are used only to assume that role: at AWS STS for Amazon, and
at the configured endpoint for other services. The role's credentials are valid for an hour and are
refreshed before they expire.

Source: AWS Security Token Service API reference, "AssumeRole".
"""

from __future__ import annotations

import os
from datetime import UTC, datetime
from functools import cache
from typing import TYPE_CHECKING, Any, Literal
from urllib.parse import urlsplit

from botocore.config import Config
from botocore.credentials import (
    CredentialProvider,
    CredentialResolver,
    DeferredRefreshableCredentials,
)
from botocore.exceptions import (
    BotoCoreError,
    CredentialRetrievalError,
    MetadataRetrievalError,
    ProfileNotFound,
)
from botocore.loaders import Loader, create_loader
from botocore.session import Session

from bkctl.errors import UsageError
from bkctl.storage.base import failure
from bkctl.storage.cloud.options import ca_option, check_options, endpoint_option, timeouts_option
from bkctl.storage.s3.checksums import encoded_md5
from bkctl.storage.s3.failures import credentials_unavailable_error, reporting
from bkctl.storage.spec import StorageSpec

if TYPE_CHECKING:
    from mypy_boto3_s3 import S3Client

_CONNECTIONS = 32
_DEFAULT_REGION = "us-east-1"
_SESSION_NAME = "bkctl"
_VIRTUAL_PROVIDERS = frozenset({"alibaba", "ks3", "netease", "tencent"})
"""br's names for the providers that require virtual-hosted-style bucket addressing."""

_VIRTUAL_HOSTS = (".aliyuncs.com", ".myqcloud.com", ".ksyuncs.com", ".ksyun.com")
"""The host name suffixes of Alibaba OSS, Tencent COS and Kingsoft KS3."""


def open_client(spec: StorageSpec) -> S3Client:
    """Create an S3 client with its own retries disabled, without sending a request.

    Raises UsageError for an invalid option, StorageError if the profile does not exist, and
    TransientError if credentials cannot be obtained.
    """
    endpoint = endpoint_option(spec)
    connect, read = timeouts_option(spec)
    check_options(spec)
    if (spec.option("access-key") is None) != (spec.option("secret-access-key") is None):
        raise UsageError(
            f"{spec.display}: access-key and secret-access-key must be specified together"
        )
    if not (spec.option("access-key") or spec.option("profile")):
        for name in ("AWS_ACCESS_KEY_ID", "AWS_SESSION_TOKEN"):
            if not os.environ.get(name, "").isprintable():
                raise UsageError(
                    f"{spec.display}: {name} has a line break or another unprintable character "
                    "inside its value; set the variable again"
                )
    config = Config(
        connect_timeout=connect,
        read_timeout=read,
        max_pool_connections=_CONNECTIONS,
        retries={"total_max_attempts": 1, "mode": "standard"},
        request_checksum_calculation="when_required",
        response_checksum_validation="when_required",
        s3={
            "addressing_style": _addressing_style(spec, endpoint),
            "use_accelerate_endpoint": _is_true(spec, "use-accelerate-endpoint"),
        },
    )
    try:
        session = _new_session(spec)
        key, secret = spec.option("access-key"), spec.option("secret-access-key")
        if key and secret:
            session.set_credentials(key, secret, spec.option("session-token"))
        region = spec.option("region") or session.get_config_variable("region") or _DEFAULT_REGION
        session = _assume_role_session(spec, session, region, endpoint, config)
        client: Any = session.create_client(
            "s3", region_name=region, endpoint_url=endpoint, config=config, verify=ca_option(spec)
        )
    except ProfileNotFound as e:
        check = "check the option profile or AWS_PROFILE, and ~/.aws/config"
        raise failure(spec.display, "", "the AWS profile does not exist", check) from e
    except (CredentialRetrievalError, MetadataRetrievalError) as e:
        raise credentials_unavailable_error(spec.display, "", "the storage cannot be opened") from e
    except (BotoCoreError, ValueError) as e:
        # The exception's text may quote keys.
        what = f"the storage cannot be opened ({type(e).__name__})"
        raise failure(spec.display, "", what, "check the options and ~/.aws/config") from e
    client.meta.events.register("before-call.s3.HeadBucket", _take_redirects_as_answers)
    for operation in ("DeleteObjects", "PutObjectRetention"):
        client.meta.events.register(f"before-call.s3.{operation}", _add_md5)
    typed_client: S3Client = client
    return typed_client


def _add_md5(params: dict[str, Any], **_: object) -> None:
    """Add a Content-MD5 header, because some services require it and accept no newer checksum."""
    params["headers"]["Content-MD5"] = encoded_md5(params["body"])


def _take_redirects_as_answers(params: dict[str, Any], **_: object) -> None:
    """Prevent an endless redirect loop in botocore by not following redirects of HeadBucket.

    After any redirect, botocore sends a HeadBucket request to find the bucket's AWS region. If that
    request is redirected too, botocore would send another one, and so on.
    """
    params["context"].setdefault("s3_redirect", {})["redirected"] = True


def _addressing_style(
    spec: StorageSpec, endpoint: str | None
) -> Literal["auto", "path", "virtual"]:
    if _is_true(spec, "use-accelerate-endpoint"):
        return "virtual"
    text = spec.option("force-path-style")
    if text is None:
        if spec.option("provider") in _VIRTUAL_PROVIDERS:
            return "virtual"
        if endpoint is None or is_amazon(endpoint):
            return "auto"
        host = urlsplit(endpoint).hostname or ""
        # Most other services use path-style addressing, but these accept only virtual hosts.
        return "virtual" if host.endswith(_VIRTUAL_HOSTS) else "path"
    return "path" if _is_true(spec, "force-path-style") else "virtual"


def _is_true(spec: StorageSpec, option: str) -> bool:
    text = (spec.option(option) or "false").lower()
    if text not in ("true", "false", "t", "f", "1", "0"):
        raise UsageError(f"{spec.display}: the storage URL option {option} must be true or false")
    return text in ("true", "t", "1")


def is_amazon(endpoint: str) -> bool:
    """Return whether an endpoint belongs to Amazon Web Services."""
    return ".amazonaws." in endpoint


def _new_session(spec: StorageSpec) -> Session:
    session = Session(profile=spec.option("profile"))
    session.register_component("data_loader", _loader(session.get_config_variable("data_path")))
    return session


@cache
def _loader(data_path: str | None) -> Loader:
    """Return the object with which botocore loads its descriptions of the AWS APIs.

    It is cached, because loading takes 0.2 s per client. Forked workers inherit the cache.
    """
    return create_loader(data_path)


def _assume_role_session(
    spec: StorageSpec, session: Session, region: str, endpoint: str | None, config: Config
) -> Session:
    """Return a session that assumes the role in `role-arn`, or `session` if that is not set."""
    role, external_id = spec.option("role-arn"), spec.option("external-id")
    if not role:
        if external_id:
            raise UsageError(f"{spec.display}: external-id requires the option role-arn")
        return session
    place = None if endpoint is None or is_amazon(endpoint) else endpoint
    tokens: Any = session.create_client(
        "sts", region_name=region, endpoint_url=place, config=config, verify=ca_option(spec)
    )
    request = {"RoleArn": role, "RoleSessionName": _SESSION_NAME}
    if external_id:
        request["ExternalId"] = external_id

    def fetch() -> dict[str, str]:
        what = "the role cannot be assumed"
        check = "check role-arn, external-id and the role's trust policy"
        with reporting(spec.display, tokens.meta.endpoint_url, "", what, check):
            found = tokens.assume_role(**request)["Credentials"]
            if found["Expiration"] <= datetime.now(UTC):
                what = f"{what} (the returned credentials have already expired)"
                raise failure(spec.display, "", what, "set this machine's clock")
            return {
                "access_key": found["AccessKeyId"],
                "secret_key": found["SecretAccessKey"],
                "token": found["SessionToken"],
                "expiry_time": found["Expiration"].isoformat(),
            }

    session = _new_session(spec)
    session.register_component("credential_provider", CredentialResolver([_Role(fetch)]))
    return session


class _Role(CredentialProvider):
    """A provider of temporary AWS credentials for an assumed IAM role.

    It calls `fetch` to get the credentials on first use, and again before they expire.
    """

    METHOD = "assume-role"

    def __init__(self, fetch: Any) -> None:
        super().__init__()
        self._fetch = fetch

    def load(self) -> DeferredRefreshableCredentials:
        return DeferredRefreshableCredentials(self._fetch, self.METHOD)
