"""Keep PD from moving and merging the Regions of some key ranges while data is loaded into them.

This takes a Region label rule with a new ID, so no scheduler, setting or other rule changes. The
labels have a TTL, and expire if the process dies. Source: PD's pkg/schedule/labeler, since 6.1.
"""

from __future__ import annotations

import json
import threading
import uuid
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from bkctl.clients.pd_http.pd_server import send_to_pd
from bkctl.errors import UsageError
from bkctl.security import Tls
from bkctl.verdict.notice import Notify, routine

PAUSE_SECONDS = 300

_RULE = "/pd/api/v1/config/region-label/rule"
# A rule is one value in PD's etcd, and PD splits Regions at all of its keys.
_MOST_RANGES = 4096


@contextmanager
def paused_scheduling(
    urls: str, tls: Tls | None, ranges: Sequence[tuple[bytes, bytes]], warn: Notify
) -> Iterator[None]:
    """Keep PD from moving or merging the Regions in `ranges` during the `with` block.

    The keys are encoded like Region boundaries. The pause only speeds up loading, so a failure is
    reported to `warn` instead of raised.
    """
    name, ended = f"bkctl-restore-{uuid.uuid4().hex}", threading.Event()
    rule = {
        "id": name,
        "labels": [
            {"key": key, "value": "deny", "ttl": f"{PAUSE_SECONDS}s"}
            for key in ("schedule", "merge_option")
        ],
        "rule_type": "key-range",
        "data": [{"start_key": a.hex(), "end_key": b.hex()} for a, b in ranges[:_MOST_RANGES]],
    }

    def pause() -> None:
        try:
            send_to_pd(urls, "POST", _RULE, json.dumps(rule).encode(), tls)
        except UsageError as e:
            warn(
                routine(
                    f"cannot pause the scheduling of the restored Regions: {e}. The restore "
                    "continues, but may be slower"
                )
            )

    def renew() -> None:
        while not ended.wait(PAUSE_SECONDS / 3):
            pause()

    thread = threading.Thread(target=renew, daemon=True, name="scheduling")
    try:
        pause()
        thread.start()
        yield
    finally:
        ended.set()
        if thread.ident is not None:
            thread.join()
        try:
            send_to_pd(urls, "DELETE", f"{_RULE}/{name}", b"", tls)
        except UsageError as e:
            warn(
                routine(
                    f"cannot resume the scheduling of the restored Regions: {e}. PD resumes it "
                    f"within {PAUSE_SECONDS // 60} minutes"
                )
            )
