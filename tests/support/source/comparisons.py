"""Run the doctor and backups on replicas that have lost writes."""

from __future__ import annotations

from bkctl.mvcc.format.keys import versioned_key
from tests.source.replicas.clusters import (
    row,
    schemas,
    value_of,
)
from tests.support.console import bkctl

HISTORY = [
    *schemas(),
    *((row(table, n), 20, value_of(b"%d" % n)) for table in (100, 101) for n in range(40)),
    (row(101, 50), 30, value_of(b"long" * 100)),
    (row(101, 51), 40, value_of(b"last")),
]
ROWS = {key: value for key, _, value in HISTORY}
LOST = row(100, 25)


def losing(*stores, key=LOST, ts=20, family="write"):
    def change(store_id, records):
        if store_id in stores:
            del records[family, versioned_key(key, ts)]

    return change


def doctor(stores, *options):
    done = bkctl("doctor", "--db", *stores, "--jobs", 1, "--json", *options)
    return done.code, done.document


def backup(stores, folder, name, *options):
    where = "--storage", folder / "repo", "--name", name
    return bkctl("backup", "--db", *stores, *where, "--jobs", 1, "--json", *options)
