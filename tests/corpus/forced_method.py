"""Runs bkctl so that `restore --tidb` loads by the method in the first argument, on any release."""

import sys
from importlib.metadata import entry_points

from bkctl.clients.release import KnownBug
from bkctl.restore.tidb import run

if __name__ == "__main__":
    everywhere = (((0, 0, 0), (999, 0, 0)),)
    run.INGEST_RACE = KnownBug({"ingestion": (), "transactions": everywhere}[sys.argv.pop(1)])
    sys.exit(entry_points(group="console_scripts")["bkctl"].load()())
