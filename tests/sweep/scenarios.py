"""The commands to sweep, and their data. A step of a setup is a bkctl command or a function."""

import json
import os
import random
import shutil
from functools import partial
from pathlib import Path
from typing import NamedTuple

from examples.real_cluster import REAL, extract
from tests.sweep.services import Bucket, EmptyCluster, RunningCluster


class Scenario(NamedTuple):
    """`code` is the exit code without faults. `then` runs after a success, without faults."""

    setup: list
    command: str
    code: int = 0
    service: type | None = None
    then: str = ""


def tidb_store():
    """Write a store with two tables, whose rows change between four moments."""
    from tests.tidb.made import number, row_key, row_v1, row_v2
    from tests.tidb.stores import opened

    Path("store").mkdir()
    (store, tidb), noise, moments = opened(Path("store/db")), random.Random(1), []
    with store:
        tidb.create_database("shop")
        tables = [tidb.create_table("shop", name)["id"] for name in ("a", "b")]
        cut = row_key(tables[1], number(0))
        store.set_regions([(2, b"", cut, 5), (4, cut, b"", 5)])
        point = row_v1({1: b"tikv_gc_safe_point", 2: b"20040101-00:00:00.000 +0000"})
        tidb.put(row_key(20, number(9)), point)
        for _ in range(4):
            store.flush()
            for table in tables:
                for row in noise.sample(range(40), 20):
                    text = noise.randbytes(noise.choice((0, 5, 200))).hex().encode()
                    tidb.put(row_key(table, number(row)), row_v2({2: text}) if text else None)
            moments.append(tidb.mark())
    _remember(moments)


def real_stores(name):
    extract(REAL / name / "stores.tar.zst", Path("store"))
    for key in (REAL / name).glob("master.key"):
        os.chmod(shutil.copy(key, "store"), 0o600)
    _remember(json.loads((REAL / name / "truth.json").read_text())["checkpoints"])


def power_loss():
    """Cut the WALs, so that some acknowledged writes are only in the Raft logs."""
    for folder in Path("store").glob("tikv[12]/db"):
        newest = max(folder.glob("*.log"))
        os.truncate(newest, newest.stat().st_size // 2)
    # With one time for all files, the recovery point is the same whichever store a fault hides.
    stopped_at = max(each.stat().st_mtime for each in Path("store/tikv3/db").glob("*.log"))
    for path in Path("store").rglob("*"):
        os.utime(path, (stopped_at, stopped_at))


def real_log():
    extract(REAL / "shop/backups.tar.zst", Path("store"))
    _remember([json.loads((REAL / "shop/truth.json").read_text())["moments"]["end"]])


def _remember(moments):
    """Store the timestamps that the commands name as {0}, {1} and so on."""
    Path("../moments").write_text(json.dumps(moments))


def rot(name):
    with max(Path("repo", name).rglob("*write.sst")).open("r+b") as file:
        file.seek(40)
        file.write(b"XXXX")


BACKUP = "backup --storage repo --jobs 1"
ONE, REAL_ONE = f"{BACKUP} --db store/db", f"{BACKUP} --db store/tikv1 --name a --end-ts {{2}}"
FULL, NIGHT = ONE + " --name a --end-ts {0}", ONE + " --name b --incremental --end-ts {3}"
PART = BACKUP + " --db store/tikv1 --name a --end-ts {0} --part"
CHAIN = [tidb_store, FULL, NIGHT]
FULLS = [tidb_store, *(f"{ONE} --name {name} --end-ts {{{n}}}" for n, name in enumerate("abcd"))]
THREE = [partial(real_stores, "txn-three"), power_loss]
PIN, PRUNE = "pin a --storage repo", "prune --storage repo --keep-last 1"
VERIFY, STATUS = "verify --storage repo --jobs 1", "status --storage repo"
RESTORE = "restore latest --storage repo --jobs 1"
MERGE = "merge --storage repo --name m --jobs 1"
EXPORT = "export --to export --format csv --jobs 1"

SCENARIOS = {
    "full": Scenario([tidb_store], FULL),
    "night": Scenario(CHAIN[:2], NIGHT),
    "filter": Scenario([tidb_store], f"{FULL} --filter shop.a"),
    "after-gc": Scenario([tidb_store], f"{ONE} --name a --end-ts 2003-01-01T00:00:00Z", 2),
    "corrupt-base": Scenario([*CHAIN[:2], partial(rot, "a"), VERIFY], NIGHT),
    "three": Scenario(THREE, BACKUP + " --db 'store/tikv*' --name a --end-ts {2}"),
    "titan": Scenario([partial(real_stores, "txn-titan")], REAL_ONE),
    "encrypted": Scenario(
        [partial(real_stores, "txn-encrypted")],
        f"{REAL_ONE} --master-key store/master.key --crypter.method plaintext",
    ),
    "part": Scenario([partial(real_stores, "txn-titan")], PART, then="seal a --storage repo"),
    "seal": Scenario([partial(real_stores, "txn-titan"), PART], "seal a --storage repo"),
    "running": Scenario(
        [tidb_store],
        BACKUP + " --db live/store-1 --name a --end-ts {3} --priority normal",
        service=RunningCluster,
    ),
    "restore": Scenario(CHAIN, f"{RESTORE} --to restored"),
    "restore-pd": Scenario(CHAIN, f"{RESTORE} --verify", service=EmptyCluster),
    "merge": Scenario(CHAIN, MERGE),
    "copy": Scenario([*CHAIN, PIN], "copy repo copy"),
    "prune": Scenario([*FULLS, PIN, partial(rot, "d"), VERIFY], PRUNE),
    "prune-chain": Scenario([*FULLS[:3], ONE + " --name c --incremental --end-ts {3}"], PRUNE),
    "verify": Scenario(CHAIN, f"{VERIFY} --level deep"),
    "verify-corrupt": Scenario([*CHAIN, partial(rot, "b")], VERIFY, 5),
    "against": Scenario(CHAIN, f"{VERIFY} --against store/db"),
    "export": Scenario(CHAIN, f"{EXPORT} --storage repo"),
    "export-store": Scenario([tidb_store], EXPORT + " --db store/db --at {3}"),
    "log": Scenario(
        [real_log], EXPORT + " --storage store/full --log store/log --at {0} --filter shop.products"
    ),
    "status": Scenario([*CHAIN, partial(rot, "b"), VERIFY], STATUS, 5),
    "bucket-night": Scenario(CHAIN[:2], NIGHT, service=Bucket),
    "bucket-restore": Scenario(CHAIN, f"{RESTORE} --to restored", service=Bucket),
    "bucket-verify": Scenario(CHAIN, VERIFY, service=Bucket),
    "bucket-merge": Scenario(CHAIN, MERGE, service=Bucket),
    "bucket-prune": Scenario([*FULLS, PIN, partial(rot, "d"), VERIFY], PRUNE, service=Bucket),
}
