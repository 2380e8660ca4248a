"""Run all tests of a file on one xdist worker, so that the file's fixtures are set up once.

xdist's own `loadgroup` distributes tests one by one, so every worker would start each module's
hosts and build its stores. Its `loadfile` ignores `xdist_group`, with which the tests of several
files share a server.
"""

from __future__ import annotations

import pytest
from xdist.remote import Producer
from xdist.scheduler import LoadGroupScheduling


class _ByGroupOrFile(LoadGroupScheduling):
    def _split_scope(self, nodeid: str) -> str:
        # The base class returns the group's name, or the node ID for a test without a group.
        return super()._split_scope(nodeid).partition("::")[0]


def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> _ByGroupOrFile | None:
    """Return the scheduler for `--dist loadgroup`, and leave the other modes to xdist."""
    return _ByGroupOrFile(config, log) if config.getoption("dist") == "loadgroup" else None
