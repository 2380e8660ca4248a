"""A real cluster with a log backup."""

from pathlib import Path

from tests.integration.tools import bkctl, run_bkctl

DB = "ingested"
FAR_FUTURE = "20990101-00:00:00.000 +0000"


class Site:
    """A cluster's session, and the log and the repository of one task."""

    def __init__(self, cluster, sql, home: Path) -> None:
        self.cluster, self.sql, self.home = cluster, sql, home
        self.source = "--storage", home / "backups", "--log", home / "log"
        self.target = "--pd", cluster.pd, "--tidb", cluster.tidb

    def back_up(self) -> None:
        stores = *self.cluster.db_options, "--pd", self.cluster.pd
        bkctl("backup", *stores, *self.source[:2], "--filter", f"{DB}.*")

    def commit(self, *statements: str) -> int:
        self.sql.run("BEGIN")
        txn = self.sql.number("SELECT @@tidb_current_ts")
        for statement in (*statements, "COMMIT"):
            self.sql.run(statement)
        return txn

    def flush(self) -> None:
        end, folder = self.sql.tso(), self.home / "log/v1/global_checkpoint"
        self.cluster.wait_for(
            "the log's checkpoint",
            lambda: any(
                int.from_bytes(f.read_bytes(), "little") > end for f in folder.glob("*.ts")
            ),
        )

    def rows(self, table: str) -> list:
        return sorted(self.sql.run(f"SELECT * FROM {table}"))

    def undo(self, txn: int, *options: object, code: int) -> str:
        words = *self.source, "--txn", txn, "--tidb", self.cluster.tidb, "--apply", *options
        # The log alone may be applied only if TiDB says that GC has passed its end.
        name = "variable_name = 'tikv_gc_safe_point'"
        if is_alone := "--pd" not in options:
            self.sql.run(f"REPLACE INTO mysql.tidb SET {name}, variable_value = '{FAR_FUTURE}'")
        try:
            done = run_bkctl("undo", *words, exit_code=code)
        finally:
            if is_alone:
                self.sql.run(f"DELETE FROM mysql.tidb WHERE {name}")
        return done.stdout + done.stderr

    def export(self, table: str, code: int) -> str:
        words = *self.source, "--filter", f"{DB}.{table}", "--to", self.home / "rows", "--dry-run"
        return run_bkctl("export", *words, exit_code=code).stderr

    def after_gc(self, txn: int) -> tuple[object, ...]:
        """Return the options for a cluster whose GC has just passed a transaction's start."""
        return "--pd", self.cluster.pd, "--gc-safe-point", txn + 1
