"""Test that new backups get the object lock that the URL requests, and that prune keeps them."""

from __future__ import annotations

import pytest

from examples.make_store import END_TS, MID_TS
from tests.conftest import SampleStore
from tests.maintain.merge.chains import take_chain
from tests.storage.clouds import Endpoints
from tests.storage.keeping import is_all_kept, keeping
from tests.support.console import bkctl
from tests.support.take_backup import whole

pytestmark = [pytest.mark.thorough, pytest.mark.xdist_group("object-stores")]


def test_backups_copies_and_merges_are_kept_and_not_removed(
    sample_store: SampleStore, endpoints: Endpoints
) -> None:
    with keeping("s3", endpoints["s3"]) as url_of:
        url, copies = (url_of(prefix, "&retain=30d") for prefix in ("own", "copies"))
        take_chain(sample_store.path, url, [0, MID_TS, END_TS], load_regions=whole)
        copied = bkctl("copy", url, copies)
        assert copied.code == 0, copied.stderr
        merged = bkctl("merge", "--storage", url, "--name", "merged", "--progress", "none")
        assert merged.code == 0, merged.stderr
        for place, name in ((url, "b0"), (url, "b1"), (url, "merged"), (copies, "b0")):
            assert is_all_kept(place, name)
        pruned = bkctl("prune", "--storage", url, "--keep-last", "1")
        assert (pruned.code, pruned.stderr) == (0, "")
        assert pruned.stdout.count("protected from deletion by the storage until 20") == 2
        assert "removed: 0 backups" in pruned.stdout
        deleted = bkctl("delete", "b1", "--storage", url)
        assert deleted.code == 2
        assert "b1 is protected from deletion by the storage until 20" in deleted.stderr
        assert is_all_kept(url, "b1")
