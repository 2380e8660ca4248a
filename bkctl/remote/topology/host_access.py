"""Choose the settings with which a host reaches the buckets, before its worker starts.

The host's own settings are kept if they work, because a site's data should not move to a proxy
that it does not need. Otherwise the host tries the coordinator's proxy, and then that proxy
through the SSH connection. Each attempt asks for one object in a child process, which can be ended
even while it waits for a name server.

The choice holds for the whole run, so a passing failure must not decide it. An attempt repeats its
request, and a route that failed is tried again once a later one has answered.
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

from bkctl.errors import BkctlError, seen_from
from bkctl.process import processes
from bkctl.remote.topology.protocol import StorageAccess
from bkctl.storage.base import TransientError, UnavailableError
from bkctl.storage.cloud.options import default_ca
from bkctl.storage.on_host import OnHost
from bkctl.storage.retry import RetryPolicy, RetryStorage
from bkctl.storage.url import StorageSpec, load_backend, open_backend

_ATTEMPT_SECONDS = 10.0
_START_SECONDS = 30.0
_TOTAL_SECONDS = 45.0
_ROUNDS = 2
_PAUSE_SECONDS = 0.1
_REPEAT_SECONDS = 7.0
_BUSY_TRIES = 12
_SILENT_TRIES = 3
_OBJECT = "bkctl-probe"
# A host's own identity comes from these addresses, which a proxy would answer for itself.
_METADATA_SERVERS = "169.254.169.254,169.254.170.2,fd00:ec2::254,metadata.google.internal"


class _Reach(IntEnum):
    NO_ANSWER = 0
    FAILED = 1
    REFUSED = 2
    BUSY = 3
    WORKS = 4


class _Attempt(NamedTuple):
    reach: _Reach
    problem: str
    proxies: Mapping[str, str]
    profile: str

    @property
    def rank(self) -> _Reach:
        """How much speaks for these settings. A proxy that reaches nothing also answers "busy"."""
        return _Reach.FAILED if self.reach == _Reach.BUSY and self.proxies else self.reach


def set_up_access(name: str, access: StorageAccess, folder: Path) -> bool:
    """Set this process's environment for the buckets; return whether it uses the proxy tunnels.

    The CA certificates are written to the private directory `folder`.
    """
    host = OnHost("", _write_ca_files(access.certificates, folder), access.profile)
    host.announce()
    uses_tunnels = False
    if access.proxies or access.tunneled or access.profile:
        specs = [
            StorageSpec(each.scheme, bucket=each.name, prefix=each.prefix, options=each.options)
            for each in access.buckets
        ]
        attempts = _try_all(specs, access)
        best = max(attempts, key=lambda attempt: attempt.rank)
        if best.rank <= _Reach.FAILED:
            # Nothing speaks for a change, and the storage may only be down for a moment.
            best = attempts[0]
            if attempts[-1].proxies:
                host = replace(host, proxy_problem=attempts[-1].problem)
        else:
            best = _try_earlier_again(specs, access, best)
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


def _try_all(specs: Sequence[StorageSpec], access: StorageAccess) -> list[_Attempt]:
    """Try the settings in the order of preference, until some work."""
    for spec in specs:
        load_backend(spec)
    attempts, end = [], time.monotonic() + _TOTAL_SECONDS
    for _ in range(_ROUNDS):
        for proxies in _routes(access):
            for profile in dict.fromkeys(("", access.profile)):
                attempts.append(attempt := _try(specs, proxies, access.no_proxy, profile))
                if attempt.reach == _Reach.WORKS or time.monotonic() > end:
                    return attempts
                if attempt.reach == _Reach.NO_ANSWER:
                    break
        if all(attempt.reach != _Reach.NO_ANSWER for attempt in attempts):
            break
    return attempts


def _try_earlier_again(
    specs: Sequence[StorageSpec], access: StorageAccess, best: _Attempt
) -> _Attempt:
    """Return a route that is preferred to that of `best` and has recovered, or else `best`."""
    routes = _routes(access)
    for proxies in routes[: routes.index(best.proxies)]:
        again = _try(specs, proxies, access.no_proxy, best.profile)
        if again.rank >= best.rank:
            return again
    return best


def _routes(access: StorageAccess) -> list[Mapping[str, str]]:
    """Return the proxies of each route in the order of preference; the host's own has none."""
    return [{}, *filter(None, (access.proxies, access.tunneled))]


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
    start = time.monotonic()
    answers.send(min(_reach_patiently(spec, start) for spec in specs))


def _reach_patiently(spec: StorageSpec, start: float) -> tuple[_Reach, str]:
    """Repeat a request while the bucket is busy or silent; return how far it got, and its error."""
    limits, tries = {_Reach.BUSY: _BUSY_TRIES, _Reach.NO_ANSWER: _SILENT_TRIES}, 0
    while True:
        began, tries = time.monotonic(), tries + 1
        reach, problem = _reach(spec)
        now, pause = time.monotonic(), tries * _PAUSE_SECONDS
        # The next request is expected to take as long as this one, and must end in time too.
        if tries >= limits.get(reach, 1) or now + pause + (now - began) > start + _REPEAT_SECONDS:
            return reach, problem
        time.sleep(pause)


def _reach(spec: StorageSpec) -> tuple[_Reach, str]:
    """Send one request to a bucket; return how far it got, and its error message."""
    try:
        with open_backend(spec) as storage:
            if isinstance(storage, RetryStorage):
                storage.policy = RetryPolicy(deadline=0, start_deadline=0)
            storage.stat(_OBJECT)
    except BkctlError as e:
        error = e.__cause__ if isinstance(e.__cause__, TransientError) else e
        problem = seen_from(error, spec.display, _OBJECT)
        if isinstance(error, TransientError):
            return _Reach.BUSY if error.is_answer else _Reach.NO_ANSWER, problem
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
