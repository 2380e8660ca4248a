"""Emulate services with a hierarchical namespace, using a proxy in front of an emulator.

Directories are created with an object and remain after it is deleted. Only an empty directory can
be removed.

Sources: Cloud Storage's documentation, "Folders" of the JSON API; Azure's, "Path - Delete" and
"Known issues with Azure Data Lake Storage".
"""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, field
from urllib.parse import parse_qs, unquote, urlsplit

from azure.core.credentials import AzureNamedKeyCredential
from azure.storage.blob import ContainerClient

from tests.storage.clouds import AZURE_ACCOUNT, AZURE_KEY
from tests.storage.gcs_sessions import Answer
from tests.storage.servers import FaultProxy, Request


def folders_of(key: str) -> list[str]:
    """The folders that an object lies in, the outermost first."""
    parts = key.split("/")[:-1]
    return ["/".join(parts[: count + 1]) for count in range(len(parts))]


@dataclass
class GoogleFolders(FaultProxy):
    """A bucket with a hierarchical namespace."""

    folders: set[str] = field(default_factory=set)

    def forward(self, request: Request) -> Answer:
        url = urlsplit(request.target)
        place, _, name = url.path.partition("/b/bucket/folders")
        if place == "/storage/v1":
            if request.method == "GET":
                prefix = parse_qs(url.query)["prefix"][0]
                found = [{"name": f"{each}/"} for each in self.folders]
                return _told(200, {"items": [each for each in found if prefix in each["name"]]})
            return self._remove(unquote(name[1:]))
        answer = super().forward(request)
        if request.method == "POST" and url.path.startswith("/upload/") and answer.status == 200:
            self.folders.update(folders_of(json.loads(answer.body)["name"]))
        return answer

    def _remove(self, folder: str) -> Answer:
        inside = f"/storage/v1/b/bucket/o?prefix={folder}"
        objects = json.loads(self._send("GET", inside, {}, b"").body).get("items")
        if objects or any(
            f"{each}/" != folder and each.startswith(folder) for each in self.folders
        ):
            return _told(409, {"error": {"code": 409, "message": "The folder is not empty."}})
        self.folders.remove(folder.removesuffix("/"))
        return Answer(204, {}, b"")


@dataclass
class AzureFolders(FaultProxy):
    """An account with a hierarchical namespace; its folders are listed among the objects."""

    def _container(self) -> ContainerClient:
        return ContainerClient(
            f"{self.upstream}/{AZURE_ACCOUNT}",
            "bucket",
            credential=AzureNamedKeyCredential(AZURE_ACCOUNT, AZURE_KEY),
            api_version="2021-12-02",
        )

    @property
    def folders(self) -> set[str]:
        with self._container() as container:
            blobs = container.list_blobs(include=["metadata"], response_format="xml")
            return {blob.name for blob in blobs if "hdi_isfolder" in (blob.metadata or {})}

    def forward(self, request: Request) -> Answer:
        url = urlsplit(request.target)
        key = unquote(url.path.partition("/bucket/")[2])
        query = parse_qs(url.query)
        if request.method == "DELETE" and key in self.folders:
            if query.get("recursive") != ["false"]:
                return _refused(400, "OperationNotSupportedOnDirectory")
            with self._container() as container:
                if list(container.list_blobs(f"{key}/", response_format="xml")):
                    return _refused(409, "DirectoryNotEmpty")
        answer = super().forward(request)
        if query.get("comp") == ["list"]:
            return _listed_as_tree(answer)
        if request.method == "PUT" and key and "comp" not in query and answer.status == 201:
            with self._container() as container:
                for folder in folders_of(key):
                    metadata = {"hdi_isfolder": "true"}
                    container.upload_blob(folder, b"", metadata=metadata, overwrite=True)
        return answer


def _listed_as_tree(answer: Answer) -> Answer:
    """Sort a blob listing by path components, as a hierarchical namespace does."""
    listed = re.findall(rb"<Blob>.*?</Blob>", answer.body, re.DOTALL)
    names = {blob: re.findall(rb"<Name>(.*?)</Name>", blob)[0].split(b"/") for blob in listed}
    body = answer.body.replace(b"".join(listed), b"".join(sorted(listed, key=names.__getitem__)))
    return Answer(answer.status, answer.headers, body)


def _told(status: int, body: object) -> Answer:
    return Answer(status, {"Content-Type": "application/json"}, json.dumps(body).encode())


def _refused(status: int, code: str) -> Answer:
    body = json.dumps({"error": {"code": code, "message": "It is a directory."}}).encode()
    return Answer(status, {"Content-Type": "application/json", "x-ms-error-code": code}, body)
