"""br restores an encrypted backup of bkctl as it is, and bkctl restores one of br."""

import pytest

from tests.integration import workload
from tests.integration.cluster import Cluster, Settings
from tests.integration.tools import bkctl, br, run_bkctl

pytestmark = pytest.mark.cluster
WITH_INDEX_FILES = """
from bkctl.backup.publish import br_schemas
writer = br_schemas.MetaWriter
br_schemas.MetaWriter = lambda write, limit: writer(write, 1)
"""


def test_each_tool_restores_the_encrypted_backups_of_the_other(release, tmp_path):
    release.program("br")
    (tmp_path / "key").write_text("ab" * 32)
    key = "--crypter.method", "aes256-ctr", "--crypter.key-file", tmp_path / "key"
    (home := tmp_path / "cluster").mkdir()
    with Cluster(home, release, Settings()) as cluster:
        workload.prepare(cluster)
        with cluster.sql() as sql:
            # A file of this size has chunk tags among its properties.
            sql.run("CREATE TABLE shop.noise (id INT PRIMARY KEY, v BLOB)")
            for first in range(0, 3000, 500):
                rows = (f"({id}, RANDOM_BYTES(1000))" for id in range(first, first + 500))
                sql.run(f"INSERT INTO shop.noise VALUES {', '.join(rows)}")
            truth = sql.truth()
            source = *cluster.db_options, "--pd", cluster.pd, "--end-ts", truth.ts, *key
            for name, patch in (("inline", ""), ("indexed", WITH_INDEX_FILES)):
                place = "--storage", tmp_path / name, "--name", "b"
                run_bkctl("backup", *source, *place, patch=patch)
            assert list(tmp_path.glob("indexed/b/backupmeta.datafile.*"))
            assert list(tmp_path.glob("indexed/b/backupmeta.schema.*"))
            assert max(each.stat().st_size for each in tmp_path.glob("inline/b/*.sst")) > 2 << 20
            br(cluster, "backup", "full", "-s", tmp_path / "br" / "b", "--backupts", truth.ts, *key)

            for name in ("inline", "indexed"):
                sql.run("DROP DATABASE shop")
                br(cluster, "restore", "db", "--db", "shop", "-s", tmp_path / name / "b", *key)
                sql.assert_restored(truth)

            target = "--pd", cluster.pd, "--tidb", cluster.tidb, "--rename", "shop=of_br"
            bkctl("restore", "b", "--storage", tmp_path / "br", *target, "--filter", "shop.*", *key)
            sql.assert_restored(truth, "of_br")
