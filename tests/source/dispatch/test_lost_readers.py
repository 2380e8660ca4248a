"""Test that planning is repeated a limited number of times if a store's reader is lost."""

from __future__ import annotations

import pytest

from bkctl.errors import WorkerDiedError
from bkctl.source.dispatch.lost_readers import ReaderLostError, despite_lost_readers


def test_nested_retries_do_not_multiply() -> None:
    attempts, warnings = [], list[str]()

    def plan() -> None:
        attempts.append(None)
        raise ReaderLostError("store 1 is gone")

    with pytest.raises(WorkerDiedError, match="store 1 is gone; check the host"):
        despite_lost_readers(lambda: despite_lost_readers(plan, warnings.append), warnings.append)
    assert (len(attempts), len(warnings)) == (4, 3)
