from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import threading
import weakref
from pathlib import Path

import pytest
import typer

from bkctl import __version__
from bkctl.cli import COMMANDS, error_boundary
from bkctl.errors import (
    BkctlError,
    CancelledError,
    KeyIsLockedError,
    RangesFailedError,
    RegionMapError,
)
from tests.conftest import SampleStore
from tests.support.console import bkctl, process

HEAVY = ("rocksdict", "numpy", "google", "rich", "bkctl.store.db.database", "bkctl.backup.pipeline")
# What stands between a user and the first work, each a twentieth of a second and more.
CLIENTS = (
    *("pydantic", "rich", "requests", "google.cloud", "botocore", "grpc", "cryptography", "ssl"),
)
OTHERS = ("bkctl.commands.backup.command", "bkctl.commands.bench")


def raised_by(error: BaseException) -> int:
    with pytest.raises(typer.Exit) as caught, error_boundary():
        raise error
    return caught.value.exit_code


def test_help_lists_every_command_and_exit_code() -> None:
    outcome = bkctl("--help")
    assert outcome.code == 0
    for name in COMMANDS:
        assert f"\n  {name} " in outcome.stdout
    assert "130/143 interrupted" in outcome.stdout


@pytest.mark.parametrize("name", COMMANDS)
def test_help_of_each_command_has_an_example_and_exit_codes(name: str) -> None:
    outcome = bkctl(name, "--help-all")
    assert outcome.code == 0
    assert f"bkctl {name}" in outcome.stdout.split("Example")[1]
    assert "Exit codes" in outcome.stdout
    assert "--config FILE" in outcome.stdout


@pytest.mark.parametrize("name", COMMANDS)
def test_short_help_fits_a_screen_and_points_to_help_all(name):
    outcome = bkctl(name, "--help")
    assert outcome.code == 0
    assert len(outcome.stdout.splitlines()) <= 60
    assert f"bkctl {name}" in outcome.stdout.split("Examples")[1]
    assert f"bkctl {name} --help-all" in outcome.stdout
    assert bkctl("help", name).stdout == outcome.stdout
    assert outcome.stdout.count("(") == outcome.stdout.count(")")


@pytest.mark.parametrize(
    ("name", "told"), [("doctor", "--topology NAME|FILE"), ("restore", "delete the rows added")]
)
def test_short_help_has_what_a_user_must_not_miss(name: str, told: str) -> None:
    assert told in " ".join(bkctl(name, "--help").stdout.split())


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("arguments", "unwanted"),
    [
        (["--help"], HEAVY + OTHERS),
        (["--version"], HEAVY + OTHERS),
        (["ranges", "--help"], HEAVY + OTHERS),
        (["tso", "now"], HEAVY + OTHERS),
        (["list", "--storage", "."], (*CLIENTS, "numpy", "rocksdict", "multiprocessing")),
        (["ranges", "--region-map", "none"], (*CLIENTS, "numpy", "rocksdict")),
        (["backup", "--help"], (*CLIENTS, "numpy", "rocksdict")),
    ],
)
def test_a_command_imports_only_required_modules(
    arguments: list[str], unwanted: tuple[str, ...], tmp_path: Path
) -> None:
    assert imported(arguments, unwanted, tmp_path) == ""


def test_a_configuration_file_loads_the_commands_that_it_names(tmp_path: Path) -> None:
    (tmp_path / "bkctl.toml").write_text("region-map = 'none'\n[tso]\njson = true\n")
    assert imported(["ranges"], OTHERS, tmp_path) == ""


@pytest.mark.thorough
def test_ranges_and_backup_import_only_required_modules(
    sample_store: SampleStore, tmp_path: Path
) -> None:
    store = ["--db", str(sample_store.path), "--region-map", str(sample_store.region_map)]
    # With a store, the sizes come from SST indexes, which are decoded with NumPy.
    assert imported(["ranges", *store], (*CLIENTS, "rocksdict"), tmp_path) == ""
    assert imported(["backup", *store, "--storage", "repo"], CLIENTS, tmp_path) == ""


def imported(arguments: list[str], unwanted: tuple[str, ...], folder: Path) -> str:
    """Run a command; return its stderr if it fails or imports an `unwanted` module, else ""."""
    script = (
        "import sys, bkctl.__main__\n"
        f"sys.argv[1:] = {arguments!r}\n"
        "try:\n    bkctl.__main__.main()\n"
        "except SystemExit as e:\n"
        f"    heavy = [name for name in {unwanted!r} if name in sys.modules]\n"
        "    sys.exit(f'imported {heavy}' if heavy else e.code)\n"
    )
    run = [sys.executable, "-c", script]
    done = subprocess.run(run, capture_output=True, text=True, cwd=folder)
    return done.stderr if done.returncode else ""


def test_the_main_module_imports_nothing_for_workers() -> None:
    script = "import sys, bkctl.__main__; sys.exit('bkctl.cli' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", script]).returncode == 0


def test_version() -> None:
    outcome = bkctl("--version")
    assert outcome.code == 0
    assert re.fullmatch(rf"bkctl {re.escape(__version__)}( \([0-9a-f]{{10}}\))?\n", outcome.stdout)


def test_no_command_shows_help_and_fails() -> None:
    outcome = bkctl()
    assert outcome.code == 2
    assert "Usage: " in outcome.stderr
    assert outcome.stdout == ""


@pytest.mark.parametrize(
    "arguments", [["nonsense"], ["tso", "--jobs"], ["ranges", "--nonsense"], ["ranges", "extra"]]
)
def test_a_wrong_command_line_is_a_usage_error(arguments: list[str]) -> None:
    outcome = bkctl(*arguments)
    assert outcome.code == 2
    assert outcome.stdout == ""
    assert outcome.stderr


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        (["verfy"], "'verify'"),
        (["backup", "--end-t", "5"], "--end-ts"),
        (["list", "--stroage=x"], "--storage"),
        (["--verison"], "--version"),
    ],
)
def test_a_typo_is_reported_with_a_suggestion(typed: list[str], meant: str) -> None:
    outcome = bkctl(*typed)
    assert outcome.code == 2
    assert f". Did you mean {meant}?" in outcome.stderr
    in_json = bkctl(*typed, "--log-format", "json")
    assert in_json.code == 2
    assert json.loads(in_json.stderr)["message"].endswith(f". Did you mean {meant}?")


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (BkctlError("x"), 1),
        (RegionMapError("x"), 2),
        (RangesFailedError("x"), 3),
        (KeyIsLockedError("x"), 4),
        (CancelledError(signal.SIGINT), 130),
        (CancelledError(signal.SIGTERM), 143),
        (KeyboardInterrupt(), 130),
        (BrokenPipeError(), 1),
        (OSError(28, "No space left on device"), 1),
    ],
)
def test_each_error_ends_with_its_exit_code(error: BaseException, code: int) -> None:
    assert raised_by(error) == code


def test_an_error_is_one_line_on_stderr(capsys: pytest.CaptureFixture[str]) -> None:
    raised_by(BkctlError("one\nline"))
    captured = capsys.readouterr()
    assert (captured.out, captured.err) == ("", "bkctl: one line\n")


def test_an_operating_system_error_names_its_file(capsys: pytest.CaptureFixture[str]) -> None:
    raised_by(PermissionError(13, "Permission denied", "/var/lib/x"))
    assert capsys.readouterr().err == "bkctl: /var/lib/x: Permission denied\n"


def test_an_internal_error_is_not_hidden() -> None:
    with pytest.raises(ZeroDivisionError), error_boundary():
        raise ZeroDivisionError


def test_sigterm_unwinds_the_stack_and_ends_with_143() -> None:
    unwound = []

    def killed() -> None:
        try:
            os.kill(os.getpid(), signal.SIGTERM)
        finally:
            unwound.append(True)

    before = signal.getsignal(signal.SIGTERM)
    with pytest.raises(typer.Exit) as caught, error_boundary():
        killed()
    assert caught.value.exit_code == 143
    assert unwound
    assert signal.getsignal(signal.SIGTERM) is before


def test_a_signal_that_python_drops_is_sent_again(capfd: pytest.CaptureFixture[str]) -> None:
    class Target:
        pass

    target = Target()
    # What is raised in a weak reference's callback goes nowhere.
    watched = weakref.ref(target, lambda _: os.kill(os.getpid(), signal.SIGTERM))

    def signalled() -> None:
        nonlocal target
        del target
        assert watched() is None
        threading.Event().wait(60)

    with pytest.raises(typer.Exit) as caught, error_boundary():
        signalled()
    assert caught.value.exit_code == 143
    assert capfd.readouterr().err == "bkctl: interrupted\n"


def test_a_broken_pipe_ends_the_program_quietly() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "w") as pipe:
        done = process("tso", "now", capture_output=False, stdout=pipe, stderr=subprocess.PIPE)
    assert (done.returncode, done.stderr) == (1, "")


def test_stdout_on_a_full_disk_gives_a_one_line_error() -> None:
    if not Path("/dev/full").exists():
        pytest.skip("/dev/full is not here")
    with open("/dev/full", "w") as full:
        done = process("tso", "now", capture_output=False, stdout=full, stderr=subprocess.PIPE)
    assert done.returncode == 1
    assert done.stderr == "bkctl: cannot write the output: No space left on device\n"


def test_a_closed_stdout_is_not_an_error() -> None:
    command = [sys.executable, "-m", "bkctl", "tso", "--json"]
    done = subprocess.run(
        ["sh", "-c", 'exec "$@" >&-', "sh", *command], stderr=subprocess.PIPE, text=True
    )
    assert (done.returncode, done.stderr) == (0, "")


def test_runs_as_a_module_and_as_a_program() -> None:
    assert process("--version").stdout.startswith(f"bkctl {__version__}")
    program = Path(sys.executable).parent / "bkctl"
    if not program.exists():
        pytest.skip("bkctl is not installed as a program here")
    done = subprocess.run([program, "--version"], capture_output=True, text=True)
    assert done.stdout.startswith(f"bkctl {__version__}")


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_can_log_to_a_private_file(name: str, tmp_path: Path) -> None:
    path = tmp_path / "log"
    assert bkctl(name, "--log-file", path, "--config").code == 2
    assert path.read_text().endswith("Z bkctl: Option '--config' requires an argument.\n")
    assert path.stat().st_mode & 0o777 == 0o600


def test_a_log_file_that_cannot_be_written_starts_nothing(tmp_path: Path) -> None:
    outcome = bkctl("tso", "now", "--log-file", tmp_path)
    assert (outcome.code, outcome.stdout) == (2, "")
    assert outcome.stderr == (
        f"bkctl: --log-file {tmp_path} cannot be written: Is a directory; specify a file in an "
        "existing, writable directory\n"
    )


@pytest.mark.parametrize(
    ("typed", "told"),
    [
        (["list", "--nonsense=x"], "No such option: --nonsense; see bkctl list --help"),
        (["get"], "Missing argument 'KEY'; see bkctl get --help"),
        (
            ["doctor", "--pd", "127.0.0.1:1"],
            "doctor has no --pd, because it reads the stores' files, even if PD is down. Name the "
            "cluster with --topology NAME, or each store's directory with --db DIR",
        ),
        (["--json", "list"], "--json is an option of list; write bkctl list --json"),
        (
            ["backup", "--jobs", "many"],
            "Invalid value for '--jobs': 'many' is not a valid integer (1 or more)",
        ),
        (
            ["list", "--log-format", "xml"],
            "Invalid value for '--log-format': 'xml' is not one of text, json",
        ),
    ],
)
def test_a_usage_error_is_reported_in_one_line(typed: list[str], told: str) -> None:
    assert bkctl(*typed).stderr == f"bkctl: {told}\n"


def test_arguments_are_shown_as_they_are_typed():
    shown = bkctl("verify", "--help").stdout
    assert shown.splitlines()[0].endswith("verify [OPTIONS] [NAME]...")
    assert "list[str]" not in shown


def test_the_cloud_libraries_load_without_a_warning() -> None:
    backends = ", ".join(f"bkctl.storage.{each}.backend" for each in ("gcs", "s3", "azure"))
    done = subprocess.run([sys.executable, "-c", f"import {backends}"], capture_output=True)
    assert (done.returncode, done.stderr) == (0, b"")
