"""Checks before the load that TiDB will keep the CHECK constraints of the restored tables.

Unless tidb_enable_check_constraint is ON, TiDB accepts a constraint and discards it.
"""

from __future__ import annotations

from bkctl.clients.sql import SqlClient
from bkctl.errors import UsageError
from bkctl.restore.tidb.objects.create_tables import NewTables
from bkctl.restore.tidb.objects.publish_tables import ENABLE_CHECKS
from bkctl.verdict.decision import Verdict
from bkctl.verdict.kinds import Overrule
from bkctl.verdict.notice import Notify


def require_checks(sql: SqlClient, tables: NewTables, verdict: Verdict, warn: Notify) -> None:
    """Raise UsageError if the cluster's setting would discard enforced constraints.

    A TiDB before 7.2 has no such setting and can never keep them, so it only gets a warning.
    """
    names = [
        each.display_name
        for each in tables.with_rows
        if not tables.has(each) and any(one.enforced for one in each.table.constraints)
    ]
    if not names:
        return
    others = f" and {len(names) - 1:,} more" * (len(names) > 1)
    lost = f"the CHECK constraints of {names[0]}{others}"
    setting = sql.rows("SHOW GLOBAL VARIABLES LIKE 'tidb_enable_check_constraint'")
    if not setting:
        warn(f"this TiDB is older than 7.2, and will discard {lost}")
    elif str(setting[0][1]).upper() not in ("ON", "1"):
        verdict.refuse(
            Overrule.CHECK_CONSTRAINTS,
            UsageError(f"TiDB would discard {lost}"),
            f"Run {ENABLE_CHECKS}; and then repeat this command",
        )
