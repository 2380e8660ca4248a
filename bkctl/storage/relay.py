"""Let a process on another host use a directory of this machine as its storage.

With `--topology`, a `local://` storage need not be mounted on the stores' hosts. Their workers then
open a `RelayStorage`, which sends each operation through an SSH tunnel to the `RelayServer` of the
coordinator. Both sides prove that they know the run's secret before they exchange anything else.
"""

from __future__ import annotations

import contextlib
import os
import queue
import secrets
import socket
import threading
from collections.abc import Iterator
from multiprocessing import AuthenticationError
from multiprocessing.connection import Connection, answer_challenge, deliver_challenge
from pathlib import Path
from typing import Any
from uuid import uuid4

from msgspec import Struct, structs

from bkctl.errors import StorageError
from bkctl.process.shortage import os_error_reason
from bkctl.storage.base import ObjectInfo, RandomReader, Storage
from bkctl.storage.local import LocalStorage
from bkctl.storage.spec import RELAY, StorageSpec

RELAY_VARIABLE = "BKCTL_RELAY"
"""The environment variable that gives a worker the relay's port and secret."""

_LOOPBACK = "127.0.0.1"
_CHUNK = 1 << 20
_READS = frozenset({"stat", "list_folders", "list_names", "read"})
_WRITES = frozenset({"write", "create", "exchange", "delete"})


class _Offer(Struct, frozen=True):
    """A local storage that remote workers may use, and the directory for their uploads."""

    storage: LocalStorage
    staging: Path | None


class RelayServer:
    """A context manager that serves local storages to remote workers through a loopback port."""

    def __init__(self) -> None:
        self._secret = secrets.token_hex(32)
        self._offers: list[_Offer] = []
        self._listener = socket.create_server((_LOOPBACK, 0))
        self.port: int = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, name="relay", daemon=True).start()

    def __enter__(self) -> RelayServer:
        return self

    def __exit__(self, *error: object) -> None:
        with contextlib.suppress(OSError), self._listener:  # it may be closed already
            self._listener.shutdown(socket.SHUT_RDWR)

    def access_at(self, port: int) -> str:
        """Return the `port:secret` with which a host reaches this server via a forwarded port."""
        return f"{port}:{self._secret}"

    def offer(self, spec: StorageSpec, staging: Path | None) -> StorageSpec:
        """Make a local storage available, and return the specification with which workers open it.

        Files are received in the directory `staging`. If it is None, the storage is read-only.
        """
        self._offers.append(_Offer(LocalStorage(Path(spec.path)), staging))
        return structs.replace(spec, scheme=RELAY, prefix=str(len(self._offers) - 1))

    def _accept(self) -> None:
        # After any error, the port is closed, so that workers fail instead of waiting forever.
        with contextlib.suppress(OSError), self._listener:
            while True:
                client, _ = self._listener.accept()
                threading.Thread(target=self._serve, args=(client,), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with (
            contextlib.suppress(EOFError, OSError, AuthenticationError),
            _as_connection(client) as connection,
        ):
            deliver_challenge(connection, self._secret.encode())
            answer_challenge(connection, self._secret.encode())
            while True:
                offer, operation, arguments = connection.recv()
                try:
                    result = _perform(self._offers[offer], operation, arguments)
                except StorageError as e:
                    result = e
                connection.send(result)


def _perform(offer: _Offer, operation: str, arguments: tuple[Any, ...]) -> Any:
    storage = offer.storage
    if operation in _READS:
        return getattr(storage, operation)(*arguments)
    if operation == "list":
        return list(storage.list(*arguments))
    if operation == "read_at":
        with storage.open(arguments[0]) as reader:
            return reader.size, reader.read_at(*arguments[1:])
    if offer.staging is None:
        raise StorageError(f"{storage.url}: the hosts may only read this storage")
    if operation in _WRITES:
        return getattr(storage, operation)(*arguments)
    upload, argument = arguments
    path = offer.staging / f"upload-{int(upload)}"
    if operation == "save":
        return storage.save_file(argument, path)
    try:
        with path.open("ab") as file:
            file.write(argument)
    except OSError as e:
        raise StorageError(
            f"{storage.url}: cannot write {path}: {os_error_reason(e)}; check the permissions and "
            "free space there"
        ) from None
    return None


def _as_connection(client: socket.socket) -> Connection:
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return Connection(client.detach())


class RelayStorage(Storage):
    """A directory on the coordinator's machine, as a worker on another host accesses it."""

    def __init__(self, spec: StorageSpec) -> None:
        port, _, secret = os.environ[RELAY_VARIABLE].partition(":")
        self._port, self._secret = int(port), secret.encode()
        self._offer, self._url = int(spec.prefix), spec.display
        self._idle: queue.SimpleQueue[Connection] = queue.SimpleQueue()

    @property
    def url(self) -> str:
        return self._url

    def call(self, operation: str, *arguments: object) -> Any:
        """Perform an operation on the coordinator, and return its result or raise its error."""
        try:
            connection = self._connection()
            connection.send((self._offer, operation, arguments))
            result = connection.recv()
        except (EOFError, OSError, AuthenticationError):
            raise StorageError(
                f"{self._url}: the SSH connection to the machine with this directory was lost; "
                "check the network, and run the command again"
            ) from None
        self._idle.put(connection)
        if isinstance(result, StorageError):
            raise result
        return result

    def _connection(self) -> Connection:
        with contextlib.suppress(queue.Empty):
            return self._idle.get_nowait()
        connection = _as_connection(socket.create_connection((_LOOPBACK, self._port)))
        answer_challenge(connection, self._secret)
        deliver_challenge(connection, self._secret)
        return connection

    def stat(self, name: str) -> ObjectInfo | None:
        info: ObjectInfo | None = self.call("stat", name)
        return info

    def list(self, prefix: str = "", after: str = "") -> Iterator[ObjectInfo]:
        yield from self.call("list", prefix, after)

    def list_folders(self, prefix: str = "") -> tuple[str, ...]:
        return tuple(self.call("list_folders", prefix))

    def list_names(self, prefix: str) -> tuple[str, ...]:
        return tuple(self.call("list_names", prefix))

    def read(self, name: str, limit: int | None = None) -> bytes:
        return bytes(self.call("read", name, limit))

    def open(self, name: str) -> RandomReader:
        return _RelayReader(self, name)

    def write(self, name: str, data: bytes) -> None:
        self.call("write", name, data)

    def create(self, name: str, data: bytes) -> None:
        self.call("create", name, data)

    def exchange(self, name: str, old: bytes, new: bytes | None) -> None:
        self.call("exchange", name, old, new)

    def save_file(self, name: str, path: Path) -> None:
        upload = uuid4().int
        try:
            with path.open("rb") as file:
                self.call("append", upload, file.read(_CHUNK))
                while chunk := file.read(_CHUNK):
                    self.call("append", upload, chunk)
            self.call("save", upload, name)
            path.unlink()
        except OSError as e:
            raise StorageError(
                f"{self._url}: {name} cannot be saved from {path}: {os_error_reason(e)}; check "
                "the permissions and free space there"
            ) from None

    def delete(self, name: str) -> None:
        self.call("delete", name)

    def close(self) -> None:
        while not self._idle.empty():
            self._idle.get().close()


class _RelayReader(RandomReader):
    def __init__(self, storage: RelayStorage, name: str) -> None:
        self._storage, self._name = storage, name
        self._size: int = storage.call("read_at", name, 0, 0)[0]

    @property
    def size(self) -> int:
        return self._size

    def read_at(self, offset: int, length: int) -> bytes:
        if offset < 0 or length < 0:
            raise ValueError("the offset and the length of a read must not be negative")
        return bytes(self._storage.call("read_at", self._name, offset, length)[1])
