"""A backup stops once the bucket refuses its credentials."""

import pytest

from examples.tikv_store import TikvStore
from tests.storage.servers import Answer, FaultProxy, s3_server
from tests.support.backup_schedule import at
from tests.support.console import bkctl

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]


@pytest.mark.parametrize(("status", "code"), [(400, b"ExpiredToken"), (403, b"InvalidAccessKeyId")])
def test_the_other_ranges_are_not_uploaded(tmp_path, status, code):
    def forward(request):
        if request.method != "PUT" or ".sst" not in request.target:
            return usual(request)
        refused.add(request.target)
        return Answer(status, {}, b"<Error><Code>%b</Code></Error>" % code)

    bounds, refused = [b"", *(b"%03d" % n for n in range(1, 100)), b""], set()
    with TikvStore(tmp_path / "store") as store:
        store.set_regions([(2 + 2 * n, *bounds[n : n + 2], 5) for n in range(100)])
        for key in bounds[1:-1]:
            store.must_prewrite_put(key, b"v", key, at(1))
            store.must_commit(key, at(1), at(2))
    with s3_server() as endpoint, FaultProxy(endpoint).running() as proxy:
        usual, proxy.forward = proxy.forward, forward
        url = f"s3://bucket/b?endpoint={proxy.endpoint}&region=eu&access-key=a&secret-access-key=b"
        done = bkctl("backup", "--db", tmp_path / "store", "--storage", url, "--jobs", 1)
    assert (done.code, code.decode() in done.stderr) == (3, True), done.stderr
    assert len(refused) <= 16  # the uploads that were in flight
