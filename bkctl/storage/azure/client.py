"""The client of an Azure Blob Storage container: where it is, who we are, how requests are sent.

The first of these that is there is used, as br does:

    sas-token, account-key                                    options of the storage URL
    AZURE_CLIENT_ID, AZURE_TENANT_ID and AZURE_CLIENT_SECRET  an application of Entra ID
    AZURE_STORAGE_SAS_TOKEN, AZURE_STORAGE_KEY
    managed identity, workload identity, `az login`, …        what azure-identity finds

`account-name` or AZURE_STORAGE_ACCOUNT names the account, `endpoint` the service if it is not at
https://<account>.blob.core.windows.net; an emulator's ends with the account's name.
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
from bkctl.storage.cloud.options import ca_option, endpoint_option, timeouts_option
from bkctl.storage.limit import ThrottledBody
from bkctl.storage.url import StorageSpec

# Old enough for emulators and private clouds, young enough for all that is asked of it.
_API_VERSION = "2021-12-02"
_ENTRA_VARIABLES = ("AZURE_CLIENT_ID", "AZURE_TENANT_ID", "AZURE_CLIENT_SECRET")
_THROTTLED_FROM = 4096
# A range is asked for in one request, whatever its length.
_NO_LIMIT = 1 << 62

# What goes wrong is told by errors; the client's own lines would come between, and quote URLs.
logging.getLogger("azure").setLevel(logging.CRITICAL)


class _Transport(RequestsTransport):  # type: ignore[misc]  # typed as Any
    """Sends bodies no faster than `take` grants, and reads answers to their end.

    An answer that is read later is asked for again by the client itself if it is cut.
    """

    def __init__(self, take: Callable[[int], None] | None, **options: Any) -> None:
        super().__init__(**options)
        self._take = take

    def send(self, request: Any, **options: Any) -> Any:
        """All is signed by now."""
        data = request.data
        if self._take is not None and isinstance(data, bytes) and len(data) >= _THROTTLED_FROM:
            request.data = ThrottledBody(data, self._take)
        return super().send(request, **{**options, "stream": False})


def open_container(
    spec: StorageSpec, take: Callable[[int], None] | None, *, is_tree: bool = False
) -> ContainerClient:
    """Make the client, without retries of its own; sends nothing. Raises UsageError.

    `is_tree`: of the account's other service, which alone can remove folders.
    """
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
            raise UsageError(f"{spec.display}: the endpoint must have no '?'; use sas-token")
        return endpoint
    if not (account.isascii() and account.isalnum()):
        raise UsageError(
            f"{spec.display}: no valid storage account is named; "
            "set the option account-name or AZURE_STORAGE_ACCOUNT"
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
            f"{spec.display}: there is neither an account key nor a SAS token, and other "
            "credentials are sent to an https:// endpoint only; set the option account-key or "
            "sas-token, AZURE_STORAGE_KEY or AZURE_STORAGE_SAS_TOKEN"
        )
    return DefaultAzureCredential(connection_verify=ca_option(spec))


def _shared_key(spec: StorageSpec, account: str, key: str) -> AzureNamedKeyCredential:
    if not account:
        raise UsageError(
            f"{spec.display}: an account key needs its account; "
            "set the option account-name or AZURE_STORAGE_ACCOUNT"
        )
    try:
        base64.b64decode(key, validate=True)
    except (binascii.Error, ValueError):
        raise UsageError(
            f"{spec.display}: the account key is no base64; copy it whole, with its = at the end"
        ) from None
    return AzureNamedKeyCredential(account, key)
