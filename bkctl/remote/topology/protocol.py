"""Define what the coordinator and a host's temporary worker exchange over their SSH session.

    host          coordinator
    Greeting  -->                 the host has this bkctl version, and waits
              <-- WorkerSettings  sent only when all hosts have been checked
    READY     -->                 the Dask worker has joined the scheduler
              <-- empty lines     the coordinator is still alive

Each message is one line. Lines from the host start with `PREFIX`, because a login shell may print
other text. Credentials are sent this way so that they appear on no command line.
"""

from __future__ import annotations

from msgspec import Struct

COMMAND = "__worker"
"""The hidden bkctl command that runs the temporary worker."""
PREFIX = "bkctl-worker: "
READY = "ready"
READY_WITH_TUNNELS = "ready, and using the tunnels to the proxy"
LOOPBACK = "127.0.0.1"
HEARTBEAT_SECONDS = 5.0
SILENCE_SECONDS = 120.0
"""How long a worker outlives a coordinator whose machine vanished without closing the session."""


class Greeting(Struct, frozen=True):
    """A host's description of itself.

    - `cores`: the number of usable CPU cores.
    - `load`, `free_memory`: the last minute's load average, and the bytes that workers can take.
    - `port`: the loopback port on which its Dask worker will listen.
    - `missing_modules`: those of the required Python modules that are not installed.
    - `python`: the path of the interpreter that runs bkctl.
    """

    cores: int
    load: float
    free_memory: int
    port: int
    missing_modules: tuple[str, ...]
    python: str


class Credentials(Struct, frozen=True):
    """The self-signed TLS certificate and private key (PEM) that identify one run's processes."""

    certificate: str
    key: str


class Bucket(Struct, frozen=True):
    """The parts of a cloud storage's URL."""

    scheme: str
    name: str
    prefix: str
    options: tuple[tuple[str, str], ...]


class StorageAccess(Struct, frozen=True):
    """The settings with which the coordinator reaches `buckets`, and which a host may need too.

    - `certificates`: CA certificates (PEM) by the URL option `ca`, or "" for the default.
    - `profile`, `no_proxy`: the values of AWS_PROFILE and NO_PROXY.
    - `proxies`: the proxies' URLs, by "http", "https" or "all".
    - `tunneled`: the same, with the host's loopback ports that SSH forwards to the proxies.
    """

    buckets: tuple[Bucket, ...] = ()
    certificates: dict[str, str] = {}
    profile: str = ""
    proxies: dict[str, str] = {}
    tunneled: dict[str, str] = {}
    no_proxy: str = ""


class WorkerSettings(Struct, frozen=True):
    """The settings of a host's Dask worker.

    - `scheduler_port`: the host's loopback port that SSH forwards to the scheduler.
    - `contact_port`: the coordinator's loopback port that SSH forwards to this worker.
    - `resources`: the number of concurrent jobs for each store on the host, by Dask resource name.
    - `environment`: environment variables to set, such as storage credentials.
    - `work_dir`: the value of --work-dir, or None.
    """

    name: str
    credentials: Credentials
    scheduler_port: int
    contact_port: int
    resources: dict[str, int]
    environment: dict[str, str]
    work_dir: str | None
    access: StorageAccess
