"""Fixtures for the tests that start real clusters."""

import os

import pytest

from tests.integration.cluster import RUNNING
from tests.integration.programs import Release


@pytest.fixture(scope="package")
def release():
    return Release()


@pytest.fixture(scope="package", autouse=True)
def _own_environment(tmp_path_factory):
    """Keep the user's bkctl settings and state out of the tests."""
    home = tmp_path_factory.mktemp("home")
    with pytest.MonkeyPatch.context() as patch:
        for name in list(os.environ):
            if name.startswith("BKCTL_") and not name.startswith("BKCTL_CLUSTER_"):
                patch.delenv(name)
        for name in ("XDG_CONFIG_HOME", "XDG_STATE_HOME"):
            patch.setenv(name, str(home))
        yield


@pytest.fixture(scope="module")
def plaintext(_own_environment):
    """Ask for plaintext backups, also of stores that are encrypted at rest."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("BKCTL_CRYPTER_METHOD", "plaintext")
        yield


@pytest.fixture(autouse=True)
def _servers_survive():
    """Fail the test if a server has exited or logged a panic."""
    yield
    for cluster in RUNNING:
        cluster.assert_healthy()
