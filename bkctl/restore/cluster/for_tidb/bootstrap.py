"""Reads what TiDB records when it bootstraps or upgrades a cluster: a version, and the cluster ID.

The meta key BootstrapKey has the version of the system tables. TiDB upgrades older ones when it
starts, but accepts newer ones without a check, although it does not support a downgrade. It then
ignores the fields of a table definition that it does not know, such as an index's condition.

The row `cluster_id` of mysql.tidb has PD's cluster ID. TiDB does not correct it when it starts.

Source: `currentBootstrapVersion` and the ranges reserved for patches in TiDB's bootstrap.go.
"""

from __future__ import annotations

from bkctl.tidb.row.collations import find_setting
from bkctl.tidb.schema.meta_reader import Records, SchemaReader
from bkctl.tidb.settings.cluster_settings import Correction, Statements
from bkctl.tidb.tablecodec import string_key

BOOTSTRAP_KEY = string_key(b"BootstrapKey")
_TABLE, _CLUSTER_ID = "mysql.tidb", b"cluster_id"
_FIRST_WITH_CLUSTER_ID = 226

# No release before the one named has this bootstrap version, or a higher one. A series has a range
# of numbers for its patch releases, so a patch release that is not listed causes no false result.
# Add one only when the final number of the release before it is known.
_EARLIEST_RELEASES = {
    95: (6, 4, 0),
    99: (6, 5, 0),
    110: (6, 5, 1),
    130: (6, 6, 0),
    135: (7, 0, 0),
    140: (7, 1, 0),
    167: (7, 2, 0),
    170: (7, 3, 0),
    173: (7, 4, 0),
    177: (7, 5, 0),
    180: (7, 5, 2),
    181: (7, 5, 3),
    182: (7, 5, 8),  # 7.6.0 has 182, which is also the next number of 7.5.
    190: (8, 0, 0),
    196: (8, 1, 0),
    199: (8, 1, 1),
    209: (8, 2, 0),
    218: (8, 5, 0),
    219: (8, 5, 1),
    220: (8, 5, 2),
    221: (8, 5, 5),
    224: (8, 5, 6),
    228: (8, 5, 7),
    239: (9, 0, 0),
}


def read_bootstrap_version(records: Records) -> int:
    """Return the version of TiDB's system tables, or 0 if `records` have none."""
    stored = dict(records(BOOTSTRAP_KEY, BOOTSTRAP_KEY + b"\0")).get(BOOTSTRAP_KEY, b"")
    return int(stored) if stored.isdigit() and len(stored) <= 19 else 0


def earliest_release(bootstrap_version: int) -> tuple[int, int, int]:
    """Return the earliest TiDB release that can have written a bootstrap version."""
    reached = (each for first, each in _EARLIEST_RELEASES.items() if first <= bootstrap_version)
    return max(reached, default=(0, 0, 0))


def correct_cluster_id(
    records: Records, bootstrap_version: int, cluster_id: int
) -> Correction | Statements | None:
    """Return what makes mysql.tidb name the cluster `cluster_id`, if it names another one.

    The IDs that PD generates have the same length, so one replaces another in either row format.
    Any other ID is left to SQL. So is a row that `records` lack, because a later restore can add
    it; the bootstrap version then decides.
    """
    schemas, own = SchemaReader(records), b"%d" % cluster_id
    update = (
        f"UPDATE mysql.tidb SET VARIABLE_VALUE = '{cluster_id}' WHERE VARIABLE_NAME = 'cluster_id';"
    )
    by_sql = Statements(_TABLE, (update,))
    for database in schemas.databases:
        for table in schemas.tables(database) if database.name.lower() == "mysql" else ():
            if table.name.lower() == "tidb" and (old := find_setting(schemas, table, _CLUSTER_ID)):
                if old.value == own:
                    return None
                if len(old.value) != len(own) or old.row.count(old.value) != 1:
                    return by_sql
                return Correction(_TABLE, old.key, old.row.replace(old.value, own), old.row)
    return by_sql if bootstrap_version >= _FIRST_WITH_CLUSTER_ID else None
