"""Pause PD's balancing and Region merging while data is ingested.

As br does, bkctl pauses the schedulers and changes their settings for five minutes at a time, so PD
returns to normal soon if the process dies. Source: br/pkg/pdutil/pd.go.

A newly elected PD leader starts its schedulers only after most Regions have sent a heartbeat, so
new schedulers can appear at any time.

    POST /pd/api/v1/schedulers/<name>        {"delay": seconds}, 0 to resume
    POST /pd/api/v1/config?ttlSecond=<n>     {"schedule.<name>": value...}, 0 to take it back
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from bkctl.errors import ClusterError, UsageError
from bkctl.regions.pd_server import PdUnavailableError, ask_pd
from bkctl.security import Tls

PAUSE_SECONDS = 300

_LOOK_SECONDS = 3.0

_SCHEDULERS = "/pd/api/v1/schedulers"
_CONFIG = "/pd/api/v1/config"
_PAUSED = frozenset(
    {
        "balance-leader-scheduler",
        "balance-hot-region-scheduler",
        "balance-region-scheduler",
        "shuffle-leader-scheduler",
        "shuffle-region-scheduler",
        "shuffle-hot-region-scheduler",
    }
)
_MOST_AT_ONCE = 40
_NO_LIMIT = (1 << 31) - 1


@contextmanager
def paused_schedulers(
    urls: str, store_count: int, warn: Callable[[str], None], tls: Tls | None = None
) -> Iterator[None]:
    """Pause PD's balancing schedulers during the `with` block, so Regions stay put for ingestion.

    `urls` are the PD addresses. PD's scheduling limits are scaled by `store_count`. A failure to
    renew or end the pause is reported to the callback `warn`. Raise ClusterError if the schedulers
    cannot be paused.
    """
    pause = _Pause(urls, tls, store_count)
    ended = threading.Event()

    def renew() -> None:
        renewed = time.monotonic()
        while not ended.wait(_LOOK_SECONDS):
            if time.monotonic() < renewed + PAUSE_SECONDS / 3 and not pause.has_new_schedulers():
                continue
            try:
                pause.ask(PAUSE_SECONDS)
            except UsageError as e:
                warn(
                    "the pause of PD's schedulers was not renewed, so PD may start moving "
                    f"Regions again: {e}. The restore continues, but may be slower"
                )
            renewed = time.monotonic()

    thread = threading.Thread(target=renew, daemon=True, name="schedulers")
    try:
        try:
            pause.ask(PAUSE_SECONDS)
        except UsageError as e:
            raise ClusterError(f"PD's schedulers cannot be paused: {e}") from None
        thread.start()
        yield
    finally:
        ended.set()
        if thread.ident is not None:
            thread.join()
        try:
            pause.ask(0)
        except UsageError as e:
            warn(
                f"cannot resume PD's schedulers: {e}. They resume by themselves within "
                f"{PAUSE_SECONDS // 60} minutes"
            )


class _Pause:
    """Pauses and resumes PD's schedulers, and restores the PD settings changed for the pause."""

    def __init__(self, urls: str, tls: Tls | None, store_count: int) -> None:
        self._urls, self._tls = urls, tls
        try:
            found = ask_pd(urls, f"{_CONFIG}/schedule", _settings, tls)
        except UsageError as e:
            raise ClusterError(f"PD's schedulers cannot be paused: {e}") from None
        self._names: frozenset[str] = frozenset()
        wanted = _ingest_settings(found, store_count)
        self._changed = _temporary_config(wanted)
        self._found = _temporary_config({name: found[name] for name in wanted})

    def ask(self, seconds: int) -> None:
        """Pause PD's schedulers for `seconds` from now, or resume them if `seconds` is 0.

        Raise UsageError if PD rejects a request.
        """
        if seconds:
            self._names |= self._running()
        problems = []
        for name in sorted(self._names):
            problems += self._post(f"{_SCHEDULERS}/{name}", {"delay": seconds})
        settings = self._changed if seconds else self._found
        if settings:
            problems += self._post(f"{_CONFIG}?ttlSecond={seconds}", settings)
        if problems:
            raise UsageError("; ".join(problems))

    def has_new_schedulers(self) -> bool:
        """Return whether PD has started schedulers that are not paused yet."""
        try:
            return not self._running() <= self._names
        except UsageError:
            return False

    def _running(self) -> frozenset[str]:
        return _PAUSED & frozenset(ask_pd(self._urls, _SCHEDULERS, _names, self._tls))

    def _post(self, path: str, content: dict[str, object]) -> list[str]:
        try:
            ask_pd(self._urls, path, lambda answer: None, self._tls, json.dumps(content).encode())
        except PdUnavailableError:
            raise  # Each further request would wait just as long.
        except UsageError as e:
            return [str(e)]
        return []


def _ingest_settings(found: dict[str, object], store_count: int) -> dict[str, object]:
    """Return the PD scheduling settings to apply while SST files are being ingested.

    `found` are PD's current settings. Settings that this PD version does not have are left out.
    """
    wanted: dict[str, object] = {
        "max-merge-region-keys": 0,
        "max-merge-region-size": 0,
        "enable-location-replacement": "false",
        "max-pending-peer-count": _NO_LIMIT,
    }
    for name in ("leader-schedule-limit", "region-schedule-limit", "max-snapshot-count"):
        limit = found.get(name)
        if isinstance(limit, int):
            wanted[name] = min(_MOST_AT_ONCE, limit * store_count)
    return {name: value for name, value in wanted.items() if name in found}


def _temporary_config(settings: dict[str, object]) -> dict[str, object]:
    """Return the body of a request that changes scheduling settings for a limited time.

    Integers are sent as strings. PD stores temporary values as text, and many versions format a
    JSON number of a million or more with an exponent, which they then cannot parse.
    """
    return {
        f"schedule.{name}": str(value) if type(value) is int else value
        for name, value in settings.items()
    }


def _names(document: object) -> list[str]:
    if document is None:
        return []
    if not isinstance(document, list) or not all(isinstance(name, str) for name in document):
        raise ValueError(
            "the response is not a list of schedulers, so the server is probably not PD"
        )
    return document


def _settings(document: object) -> dict[str, object]:
    if not isinstance(document, dict):
        raise ValueError(
            "the response contains no scheduling settings, so the server is probably not PD"
        )
    return document
