"""Create the Azure container client with its endpoint, credentials and request settings.

As in br, the first available source of credentials is used:

    sas-token, account-key                                    options of the storage URL
    AZURE_CLIENT_ID, AZURE_TENANT_ID and AZURE_CLIENT_SECRET  an application of Entra ID
    AZURE_STORAGE_SAS_TOKEN, AZURE_STORAGE_KEY
    managed identity, workload identity, `az login`, …        found by azure-identity

`account-name` or AZURE_STORAGE_ACCOUNT names the account. `endpoint` overrides the default
https://<account>.blob.core.windows.net; an emulator's endpoint ends with the account name.
"""

from __future__ import annotations

import base64
import binascii
import logging
import os
from collections.abc import Callable
from typing import Any
from urllib.parse import urlsplit

from azure.core.credentials import AzureNamedKeyCredential, AzureSasCredential, TokenCredential
from azure.core.pipeline.transport import RequestsTransport
from azure.identity import DefaultAzureCredential
from azure.storage.blob import ContainerClient

from bkctl.errors import UsageError
from bkctl.security import accept_usual_certificates
from bkctl.storage.cloud.options import ca_option, endpoint_option, timeouts_option
from bkctl.storage.limit import ThrottledBody
from bkctl.storage.spec import StorageSpec

# Old enough for emulators and private clouds, and new enough for every feature used here.
_API_VERSION = "2021-12-02"
_ENTRA_VARIABLES = ("AZURE_CLIENT_ID", "AZURE_TENANT_ID", "AZURE_CLIENT_SECRET")
_THROTTLED_FROM = 4096
# A range is asked for in one request, whatever its length.
_NO_LIMIT = 1 << 62

# bkctl reports failures as errors. The client's log lines would duplicate them and expose URLs.
logging.getLogger("azure").setLevel(logging.CRITICAL)


class _Transport(RequestsTransport):  # type: ignore[misc]  # typed as Any
    """An HTTP transport for the Azure client that rate-limits uploads and buffers responses.

    `take(n)` waits until `n` bytes may be sent. Responses are not streamed, because the client
    would retry an interrupted stream outside bkctl's retry policy.
    """

    def __init__(self, take: Callable[[int], None] | None, **options: Any) -> None:
        super().__init__(**options)
        self._take = take

    def send(self, request: Any, **options: Any) -> Any:
        """Send a request that is already signed, and read the entire response."""
        data = request.data
        if isinstance(data, bytes) and len(data) >= _THROTTLED_FROM:
            request.data = ThrottledBody(data, self._take)
        try:
            return super().send(request, **{**options, "stream": False})
        finally:
            request.data = data  # The client sends the request again with a fresh token.


def open_container(
    spec: StorageSpec, take: Callable[[int], None] | None, *, is_tree: bool = False
) -> ContainerClient:
    """Create a container client with its own retries disabled, without sending a request.

    With `is_tree`, use the account's Data Lake (dfs) endpoint, which is the only one that can
    remove directories. Raises UsageError for invalid options or credentials.
    """
    accept_usual_certificates()
    connect, read = timeouts_option(spec)
    account = spec.option("account-name") or os.environ.get("AZURE_STORAGE_ACCOUNT", "")
    endpoint = _endpoint(spec, account)
    if is_tree:
        endpoint = endpoint.replace(".blob.", ".dfs.", 1)
    return ContainerClient(
        endpoint,
        spec.bucket,
        credential=_credential(spec, account, endpoint),
        api_version=_API_VERSION,
        transport=_Transport(
            take,
            connection_timeout=connect,
            read_timeout=read,
            connection_verify=ca_option(spec),
        ),
        retry_total=0,
        permit_redirects=False,
        max_single_get_size=_NO_LIMIT,
        max_single_put_size=_NO_LIMIT,
    )


def _endpoint(spec: StorageSpec, account: str) -> str:
    endpoint = endpoint_option(spec)
    if endpoint is not None:
        if urlsplit(endpoint).query:
            raise UsageError(
                f"{spec.display}: the endpoint must not contain '?'; pass a SAS token in the "
                "option sas-token"
            )
        return endpoint
    if not (account.isascii() and account.isalnum()):
        raise UsageError(
            f"{spec.display}: no valid storage account is named; set the option account-name in "
            "the storage URL, or the environment variable AZURE_STORAGE_ACCOUNT"
        )
    return f"https://{account}.blob.core.windows.net"


def _credential(
    spec: StorageSpec, account: str, endpoint: str
) -> AzureNamedKeyCredential | AzureSasCredential | TokenCredential:
    sas, key = spec.option("sas-token"), spec.option("account-key")
    if not sas and not key and not all(map(os.environ.get, _ENTRA_VARIABLES)):
        sas = os.environ.get("AZURE_STORAGE_SAS_TOKEN")
        key = os.environ.get("AZURE_STORAGE_KEY")
    if sas:
        return AzureSasCredential(sas.lstrip("?"))
    if key:
        return _shared_key(spec, account, key)
    if not endpoint.startswith("https://"):
        raise UsageError(
            f"{spec.display}: cannot authenticate to Azure: neither an account key nor a SAS "
            "token is set, and other credentials require an https:// endpoint. Set the option "
            "account-key or sas-token, or the environment variable AZURE_STORAGE_KEY or "
            "AZURE_STORAGE_SAS_TOKEN."
        )
    ca = ca_option(spec)
    try:
        return DefaultAzureCredential(connection_verify=ca)
    except (ValueError, OSError):
        raise UsageError(
            f"{spec.display}: cannot authenticate to Azure: a setting of Entra ID is not valid; "
            "check AZURE_TENANT_ID, AZURE_AUTHORITY_HOST and the variables AZURE_CLIENT_*"
        ) from None


def _shared_key(spec: StorageSpec, account: str, key: str) -> AzureNamedKeyCredential:
    if not account:
        raise UsageError(
            f"{spec.display}: an account key requires an account name; set the option "
            "account-name or AZURE_STORAGE_ACCOUNT"
        )
    try:
        base64.b64decode(key, validate=True)
    except (binascii.Error, ValueError):
        raise UsageError(
            f"{spec.display}: the account key is not valid base64; copy the entire key, including "
            "any trailing ="
        ) from None
    return AzureNamedKeyCredential(account, key)
