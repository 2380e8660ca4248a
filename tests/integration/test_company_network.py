"""The tutorial works in a company's network, with a bucket as the repository."""

import pytest

from tests.integration import workload
from tests.integration.company_network import CONTROL, NETWORKS, Site, SiteCluster
from tests.integration.tools import rows_in
from tests.support.integration.control_machine import ControlMachine
from tests.support.web_proxy import PASSWORD

pytestmark = pytest.mark.cluster


def test_the_tutorial(release, tmp_path):
    release.program("tidb-server")
    with (
        Site(tmp_path, hosts=3) as site,
        SiteCluster(tmp_path / "prod", release, site, [1, 2], "cluster") as cluster,
        # The tutorial restores without --topology, so the control machine must reach TiKV.
        SiteCluster(tmp_path / "test", release, site, [3], "manage") as target,
    ):
        workload.prepare(cluster)
        site.register("prod", cluster)
        user = ControlMachine(cluster, site)
        user.repository, user.launcher = (
            "s3://bucket/prod",
            site.machines[CONTROL].launcher(site.home),
        )
        user.environment |= site.variables

        outputs = []

        def follow(*section):
            outputs.append(user.follow(*section))
            return outputs[-1]

        follow("Try it on one table")
        orders = user.truth_of(user.home / "trial").tables["orders"]
        assert rows_in(user.home / "trial-csv") == {"orders": orders.rows}
        assert "-full: published" in (first := follow("Take the first backup"))
        assert "0 keys differ from the store" in follow("Verify it")
        user.change_rows()
        assert "-incr: published" in follow("Take an incremental backup")
        truth = user.change_rows()
        mail = follow("Schedule it")

        cluster.kill()
        target.start(tidb=False)
        follow("Restore it into a test cluster", target)
        target.start()
        with target.sql() as sql:
            sql.assert_restored(truth)
        assert "confirmed 100% of the backup" in first
        assert mail == ""
        lines = "".join(outputs).splitlines()
        # The export of the trial always warns that its backup is filtered.
        warnings = [line for line in lines if "warning" in line and "only tables" not in line]
        assert warnings == []
        assert not [line for line in lines if PASSWORD in line]
        assert set(site.proxy.targets) == set(site.proxy.routes)
        assert site.proxy.clients == {f"{NETWORKS['manage']}.{each}" for each in (1, 2, CONTROL)}
