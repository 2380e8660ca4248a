"""A backup stored in another backup's directory is not deleted with that backup."""

import pytest

from bkctl.errors import UsageError
from bkctl.repository.retention.delete import plan_deletion
from bkctl.repository.retention.policy import RetentionPolicy
from bkctl.repository.retention.prune import plan_prune
from bkctl.storage.url import open_storage, parse_storage
from tests.support.backup_schedule import Nights
from tests.support.inline_execution import inline

NOW = 2e9


def test_neither_prune_nor_delete_removes_a_nested_backup(tmp_path):
    with inline():
        nights = Nights(tmp_path, incremental=False)
        for minute, name in enumerate(["one", "two", "three", "inner"]):
            if name == "inner":
                nights.repository /= "one"
            nights.put(b"key", 10 * minute)
            nights.back_up(name, 10 * minute + 5)
    with open_storage(parse_storage(str(nights.repository.parent))) as storage:
        plan = plan_prune(storage, RetentionPolicy(last=1), 0, NOW)
        assert [each.name for each in plan.removals] == ["two"]
        with pytest.raises(
            UsageError, match="one is the parent directory of another backup, one/inner"
        ):
            plan_deletion(storage, ["one"], NOW)
