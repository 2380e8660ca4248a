"""Take a backup that TiKV confirms."""

import json

from tests.support.subprocess_runs import beside

QUICK = """
from bkctl.__main__ import main
from bkctl.backup.parts import register, run_round
from bkctl.clients import checksum
from bkctl.confirm import cluster, run
checksum._RETRY_SECONDS, checksum._SHUNNED_SECONDS, cluster._CORE_SHARE = 0.5, 1, 0
register.CLOCK_SKEW_MS = run_round.CLOCK_SKEW_MS = 0
"""


def night(shop, *options, code=0, patch=""):
    """Take a backup, and return its confirmation and its messages."""
    shop.cluster.state.checksum_requests.clear()
    done = beside(*shop.backup_words(*options), script=f"{QUICK}{patch}\nmain()")
    report = json.loads(done.stdout)
    status = "failed" if code == 5 else "ok"
    assert (done.returncode, report["status"]) == (code, status), done.stderr
    return report.get("confirmation"), done.stderr
