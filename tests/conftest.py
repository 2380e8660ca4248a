"""Fixtures for all tests: a sample store, copies of shared stores, and file corruption."""

from __future__ import annotations

import gc
import os
import pkgutil
import shutil
import signal
import sys
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from hypothesis import HealthCheck, settings

# As in bkctl itself. Before numpy is loaded; a third of the whole suite's time is its threads'.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
# No test may ask a cloud's metadata server. Google's library reads its variable when it is
# imported, so these are set before any import of bkctl. Child processes inherit them.
os.environ["NO_GCE_CHECK"] = "true"
os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
# A developer's own emulator must not receive the requests of tests.
os.environ.pop("STORAGE_EMULATOR_HOST", None)

from bkctl import cli
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backupmeta.meta import BackupMeta
from bkctl.repository.backupmeta.names import META_NAME
from bkctl.ui.terminal import table_names
from bkctl.user_data import unmarked
from examples.make_store import Made, make_store, region_map_of
from tests import support
from tests.sql_forms import printed
from tests.sql_forms.watch import RECORDING, FormWatch
from tests.support import forked
from tests.support.br.rules import problems_of
from tests.support.br.table_rules import TablesArchive
from tests.support.inline_execution import one_process
from tests.support.oracles import SESSION_DIR
from tests.support.passed_tests import PassedTests
from tests.support.scheduling import pytest_xdist_make_scheduler
from tests.support.skip_summary import SkipSummary
from tests.support.soak import IS_SOAK, rounds

if TYPE_CHECKING:
    from tests.storage.clouds import Endpoints

__all__ = ["one_process", "pytest_xdist_make_scheduler"]

# Failed assertions in the shared code show their values too.
_SUPPORT = (f"tests.support.{each.name}" for each in pkgutil.iter_modules(support.__path__))
pytest.register_assert_rewrite(*(name for name in _SUPPORT if name not in sys.modules))

SAMPLE_ROWS = 200
SAMPLE_SEED = 7

# No test asserts a time: Hypothesis' own limits for an example and for drawing it would.
settings.register_profile(
    "untimed",
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    max_examples=rounds(30, soak=100),
)
settings.load_profile("untimed")

# A shell has what it runs in the background ignore Ctrl-C, and all that tests start would, too.
signal.signal(signal.SIGINT, signal.default_int_handler)

forked.install()

# Building a command's options takes longer than many of the runs that tests make in this process.
cli._command = cache(cli._command)


def _matching_unmarked(stringify: Callable[..., str]) -> Callable[..., str]:
    return lambda *args, **options: unmarked(stringify(*args, **options))


# `pytest.raises(match=...)` compares with an error's message as the user sees it.
for _module in map(import_module, ("_pytest.raises", "_pytest._code.code")):
    vars(_module)["stringify_exception"] = _matching_unmarked(_module.stringify_exception)


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(SkipSummary())
    # The list of forms does not cover the further random rounds of a soak.
    if not IS_SOAK:
        printed.install()
        config.pluginmanager.register(FormWatch(os.environ.get(RECORDING)))
    if passed := os.environ.get("BKCTL_CLUSTER_PASSED"):
        config.pluginmanager.register(PassedTests(passed))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the modules and the collected tests, which all stay, out of garbage collections."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.fixture(scope="session", autouse=True)
def archives_are_fit_for_br() -> Iterator[None]:
    """Check each backup that bkctl publishes in this process against br's requirements."""
    publish = BackupDir.publish

    def publish_and_check(
        own: BackupDir, meta: BackupMeta, report: Report, check: Callable[[], None] = lambda: None
    ) -> Report:
        published = publish(own, meta, report, check)
        # Those that tests put together by hand name no writer.
        if meta.br_version and own.is_complete():
            sizes = {each.name.rpartition("/")[2]: each.size for each in own.list_files()}
            assert problems_of(read(own, META_NAME), sizes) == []
            if meta.tables is not None:
                assert TablesArchive(partial(read, own), sizes).problems() == []
        return published

    def read(own: BackupDir, name: str, iv: bytes = b"") -> bytes:
        with own.open_meta() if name == META_NAME else own.open_index(name, iv) as stored:
            return stored.stream().take(stored.size)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BackupDir, "publish", publish_and_check)
        yield


@pytest.fixture(scope="session", autouse=True)
def _state_of_shared_fixtures(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Keep what module and session fixtures write in pytest's temporary directory."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(SESSION_DIR, str(tmp_path_factory.getbasetemp()))
        patch.setenv("XDG_STATE_HOME", str(tmp_path_factory.getbasetemp() / "state" / "shared"))
        yield


@pytest.fixture(autouse=True)
def _own_checkpoints(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Keep the checkpoints of a test's restores apart from the user's and from other tests'."""
    with pytest.MonkeyPatch.context() as patch:
        folder = tmp_path_factory.getbasetemp() / "state" / os.urandom(8).hex()
        patch.setenv("XDG_STATE_HOME", str(folder))
        yield


@pytest.fixture(autouse=True)
def _no_table_names() -> None:
    """Forget the table names that a command of an earlier test left in this process."""
    table_names.use(None)


@pytest.fixture(scope="session", autouse=True)
def _no_timed_messages() -> Iterator[None]:
    """Keep the output of a command independent of the machine's speed."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("bkctl.process.phases.PERIOD_SECONDS", float("inf"))
        yield


@dataclass(frozen=True, slots=True)
class SampleStore:
    """A closed store, its Region map, and the totals that its backups should report."""

    path: Path
    region_map: Path
    made: Made


@pytest.fixture(scope="session")
def endpoints() -> Iterator[Endpoints]:
    """Provide the object store servers that the tests of the group `object-stores` share.

    Each test must use a prefix of its own.
    """
    from tests.storage.clouds import Endpoints

    with Endpoints() as endpoints:
        yield endpoints


@pytest.fixture(scope="session")
def _made_once(tmp_path_factory: pytest.TempPathFactory) -> SampleStore:
    path = tmp_path_factory.mktemp("sample") / "store"
    made = make_store(path, SAMPLE_ROWS, SAMPLE_SEED)
    return SampleStore(path, region_map_of(path), made)


@pytest.fixture
def sample_store(_made_once: SampleStore, tmp_path: Path) -> SampleStore:
    """A store of a few hundred rows in eight regions; the test may change it."""
    path = tmp_path / "store"
    shutil.copytree(_made_once.path, path)
    shutil.copyfile(_made_once.region_map, region_map_of(path))
    return SampleStore(path, region_map_of(path), _made_once.made)


@pytest.fixture
def copy_store(tmp_path: Path) -> Callable[[Path], Path]:
    """Return a function that makes a writable copy of a store and of its Region map, if any."""

    def copy(source: Path) -> Path:
        target = tmp_path / "copies" / source.name
        shutil.copytree(source, target)
        target.chmod(0o755)
        for path in target.rglob("*"):
            path.chmod(0o755 if path.is_dir() else 0o644)
        if region_map_of(source).exists():
            shutil.copyfile(region_map_of(source), region_map_of(target))
        return target

    return copy


@pytest.fixture
def flip_bytes() -> Callable[[Path, int, int], None]:
    """Return a function (path, offset, count) that inverts `count` bytes of a file.

    A negative offset counts from the end of the file.
    """

    def flip(path: Path, offset: int, count: int) -> None:
        data = bytearray(path.read_bytes())
        start = offset if offset >= 0 else len(data) + offset
        assert start >= 0
        assert start + count <= len(data)
        for position in range(start, start + count):
            data[position] ^= 0xFF
        path.write_bytes(data)

    return flip
