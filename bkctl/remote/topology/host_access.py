"""Choose the settings with which a host reaches the buckets, before its worker starts.

The host's own settings are kept if they work, because a site's data should not move to a proxy
that it does not need. Otherwise the host tries the coordinator's proxy, and then that proxy
through the SSH connection. Each attempt asks for one object in a child process, which can be ended
even while it waits for a name server.
"""

from __future__ import annotations

import multiprocessing
import os
import time
from collections.abc import Mapping, Sequence
from enum import IntEnum
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from bkctl.errors import BkctlError
from bkctl.process import processes
from bkctl.remote.topology.protocol import StorageAccess
from bkctl.storage.base import TransientError, UnavailableError
from bkctl.storage.cloud.options import default_ca
from bkctl.storage.on_host import OnHost
from bkctl.storage.retry import RetryPolicy, RetryStorage
from bkctl.storage.url import StorageSpec, load_backend, open_storage

_ATTEMPT_SECONDS = 10.0
_START_SECONDS = 30.0
_TOTAL_SECONDS = 45.0
_ROUNDS = 2
_OBJECT = "bkctl-probe"
# A host's own identity comes from these addresses, which a proxy would answer for itself.
_METADATA_SERVERS = "169.254.169.254,169.254.170.2,fd00:ec2::254,metadata.google.internal"


class _Reach(IntEnum):
    NO_ANSWER = 0
    FAILED = 1
    REFUSED = 2
    WORKS = 3


class _Attempt(NamedTuple):
    reach: _Reach
    problem: str
    proxies: Mapping[str, str]
    profile: str


def set_up_access(name: str, access: StorageAccess, folder: Path) -> bool:
    """Set this process's environment for the buckets; return whether it uses the proxy tunnels.

    The CA certificates are written to the private directory `folder`.
    """
    host = OnHost("", _write_ca_files(access.certificates, folder), access.profile)
    host.announce()
    uses_tunnels = False
    if access.proxies or access.tunneled or access.profile:
        attempts = _try_all(access)
        best = max(attempts, key=lambda attempt: attempt.reach)
        if best.reach <= _Reach.FAILED:
            # Nothing speaks for a change, and the storage may only be down for a moment.
            best = attempts[0]
            if attempts[-1].proxies:
                host = replace(host, proxy_problem=attempts[-1].problem)
        _apply(best.proxies, access.no_proxy, best.profile)
        uses_tunnels = bool(best.proxies) and best.proxies == access.tunneled
    replace(host, name=name).announce()
    return uses_tunnels


def _write_ca_files(certificates: Mapping[str, str], folder: Path) -> dict[str, str]:
    """Add the coordinator's certificates to those that the host would use, in new files."""
    files = {}
    for number, (option, text) in enumerate(certificates.items()):
        own = option if os.path.isfile(option) else "" if option else default_ca()
        known = Path(own).read_bytes() if os.access(own, os.R_OK) else b""
        path = folder / f"ca-{number}.pem"
        path.write_bytes(known + b"\n" + text.encode())
        files[option] = str(path)
    return files


def _try_all(access: StorageAccess) -> list[_Attempt]:
    """Try the settings in the order of preference, until some work."""
    specs = [
        StorageSpec(each.scheme, bucket=each.name, prefix=each.prefix, options=each.options)
        for each in access.buckets
    ]
    for spec in specs:
        load_backend(spec)
    routes = [{}, *filter(None, (access.proxies, access.tunneled))]
    attempts, end = [], time.monotonic() + _TOTAL_SECONDS
    for _ in range(_ROUNDS):
        for proxies in routes:
            for profile in dict.fromkeys(("", access.profile)):
                attempts.append(attempt := _try(specs, proxies, access.no_proxy, profile))
                if attempt.reach == _Reach.WORKS or time.monotonic() > end:
                    return attempts
                if attempt.reach == _Reach.NO_ANSWER:
                    break
        if all(attempt.reach != _Reach.NO_ANSWER for attempt in attempts):
            break
    return attempts


def _try(
    specs: Sequence[StorageSpec], proxies: Mapping[str, str], no_proxy: str, profile: str
) -> _Attempt:
    reach, problem = _Reach.NO_ANSWER, f"no answer within {_ATTEMPT_SECONDS:.0f} s"
    answers, child_end = multiprocessing.Pipe(duplex=False)
    with answers:
        with child_end:
            arguments = child_end, specs, proxies, no_proxy, profile
            process = processes.start_shielded(_ask, arguments, "bkctl-probe")
        try:
            if answers.poll(_START_SECONDS) and answers.recv() and answers.poll(_ATTEMPT_SECONDS):
                reach, problem = answers.recv()
        except EOFError:
            reach, problem = _Reach.FAILED, "the process that tried it has died"
        finally:
            process.kill()
            process.join()
    return _Attempt(reach, problem, proxies, profile)


def _ask(
    answers: Connection,
    specs: Sequence[StorageSpec],
    proxies: Mapping[str, str],
    no_proxy: str,
    profile: str,
) -> None:
    processes.begin()
    _apply(proxies, no_proxy, profile)
    for spec in specs:
        load_backend(spec)
    answers.send(True)  # On a busy host, a slow start must not count as a slow network.
    answers.send(min(map(_reach, specs)))


def _reach(spec: StorageSpec) -> tuple[_Reach, str]:
    """Send one request to a bucket; return how far it got, and its error message."""
    try:
        with open_storage(spec) as storage:
            if isinstance(storage, RetryStorage):
                storage.policy = RetryPolicy(deadline=0, start_deadline=0)
            storage.stat(_OBJECT)
    except BkctlError as e:
        error = e.__cause__ if isinstance(e.__cause__, TransientError) else e
        problem = str(error).removeprefix(f"{spec.display}: ").removeprefix(f"{_OBJECT}: ")
        if isinstance(error, TransientError):
            return _Reach.FAILED if error.is_answer else _Reach.NO_ANSWER, problem
        return _Reach.REFUSED if isinstance(error, UnavailableError) else _Reach.FAILED, problem
    return _Reach.WORKS, ""


def _apply(proxies: Mapping[str, str], no_proxy: str, profile: str) -> None:
    """Replace this process's proxy variables and AWS profile, unless the arguments are empty."""
    if profile:
        os.environ["AWS_PROFILE"] = profile
    if not proxies:
        return
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[name]
    direct = no_proxy if no_proxy == "*" else f"{no_proxy},{_METADATA_SERVERS}".lstrip(",")
    for name, value in {**proxies, "no": direct}.items():
        os.environ[f"{name}_proxy"] = os.environ[f"{name.upper()}_PROXY"] = value
