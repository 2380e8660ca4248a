"""Run the user's --on-success and --on-failure hooks with `/bin/sh -c`.

A hook receives the report as JSON on stdin, and the environment variables BKCTL_STATUS (the
report's status), BKCTL_EXIT_CODE and BKCTL_BACKUP_NAME. Its output goes to stderr. It runs in its
own process group, which is killed on timeout. A hook never changes bkctl's exit code.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from types import FrameType
from typing import TYPE_CHECKING, Any

from bkctl.process import interrupts
from bkctl.process.files.access import outside_umask
from bkctl.process.host import streams
from bkctl.process.host.open_files import inherited_open_file_limit
from bkctl.process.workers.helper import Handler, Helper, HelperDiedError
from bkctl.ui.terminal import log, redaction, secrets
from bkctl.ui.terminal.output import exact

if TYPE_CHECKING:
    from bkctl.repository.backup_dir.report import Report
    from bkctl.ui.metrics.outcome import CommandOutcome

HOOK_SECONDS = 60.0
_ENDING_SECONDS = 5.0
# A bkctl started by a hook must not run hooks itself; see also `framework.config_file`.
_NOT_PASSED_ON = ("BKCTL_ON_SUCCESS", "BKCTL_ON_FAILURE")


def run_hook(
    option: str,
    command: str,
    report: Report | CommandOutcome,
    exit_code: int,
    seconds: float = HOOK_SECONDS,
) -> None:
    """Run `command`, the user's --on-success or --on-failure shell command, with a timeout of
    `seconds`.

    The shell command receives `report` as JSON on stdin, and bkctl's `exit_code` in an environment
    variable. If it fails, a warning is logged that names `option`, the option that supplied it.
    """
    is_main = threading.current_thread() is threading.main_thread()
    if is_main:
        sys.stderr.flush()
    try:
        process = subprocess.Popen(
            _shell_arguments(command),
            stdin=subprocess.PIPE,
            stdout=_stderr(),
            stderr=_stderr(),
            env=_environment(report, exit_code),
            start_new_session=True,
            umask=outside_umask(),
        )
    except (OSError, ValueError) as e:
        _warn(option, f"cannot be run ({e})")
        return
    text = io.StringIO()  # `dumps` would keep an object for each token of a large report.
    json.dump(exact(redaction.document(report.to_json_dict())), text, indent=2)
    document = secrets.mask(text.getvalue()).encode() + b"\n"
    try:
        # The finished run ignores signals, but the user must be able to interrupt the hook.
        with interrupts.handled_by(_interrupt) if is_main else contextlib.nullcontext():
            process.communicate(document, seconds)
    except subprocess.TimeoutExpired:
        _end_group(process)
        _warn(option, f"timed out after {seconds:g} seconds and was terminated")
        return
    except KeyboardInterrupt:
        _end_group(process)
        _warn(option, "was terminated because bkctl was interrupted")
        return
    if process.returncode:
        code = process.returncode
        _warn(
            option, f"was killed by signal {-code}" if code < 0 else f"failed with exit code {code}"
        )


class SpareRunner:
    """A subprocess, started ahead, that runs the hook of a command which hangs.

    A process that the command started later would close the files that it inherits. On a hung
    mount, that can hang too.
    """

    def __init__(self) -> None:
        self._helper = Helper(_make_runner, "hook")
        self._helper.start()

    def run(self, option: str, command: str, report: Report | CommandOutcome, code: int) -> None:
        """Run a hook like `run_hook`."""
        answers = self._helper.ask((option, command, report, code))
        try:
            next(answers)
        except HelperDiedError:  # A service manager signals all processes.
            run_hook(option, command, report, code)
        with contextlib.suppress(HelperDiedError):
            next(answers, None)


def _make_runner() -> Handler:
    def run(arguments: Any) -> Iterator[None]:
        yield None  # The hook is not started a second time after this.
        run_hook(*arguments)

    log.set_log_file(None)
    return run


def _shell_arguments(command: str) -> list[str]:
    """Return the arguments that run `command` with the limit on open files that bkctl was given.

    A program that uses select() fails on the descriptors that a higher limit allows.
    """
    if (limit := inherited_open_file_limit()) is None:
        return ["/bin/sh", "-c", command]
    return ["/bin/sh", "-c", f'ulimit -Sn {limit}; exec /bin/sh -c "$1"', "sh", command]


def _interrupt(signum: int, frame: FrameType | None) -> None:
    raise KeyboardInterrupt


def _environment(report: Report | CommandOutcome, exit_code: int) -> dict[str, str]:
    outside = {key: value for key, value in os.environ.items() if key not in _NOT_PASSED_ON}
    return outside | {
        "BKCTL_STATUS": report.status,
        "BKCTL_EXIT_CODE": str(exit_code),
        # Not BKCTL_NAME, which would set --name for a bkctl that the hook starts.
        "BKCTL_BACKUP_NAME": secrets.mask(report.name),
    }


def _stderr() -> int:
    with contextlib.suppress(OSError, ValueError, io.UnsupportedOperation):
        if streams.error_of(sys.stderr) is None:
            return sys.stderr.fileno()
    return subprocess.DEVNULL


def _end_group(process: subprocess.Popen[bytes]) -> None:
    """Terminate the hook's process group with SIGTERM, followed by SIGKILL."""
    for signum in (signal.SIGTERM, signal.SIGKILL):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signum)
        with contextlib.suppress(subprocess.TimeoutExpired, KeyboardInterrupt):
            process.wait(_ENDING_SECONDS)
            # The hook's children may outlive it; they get no extra time once it has exited.
    if process.stdin is not None:
        with contextlib.suppress(OSError):
            process.stdin.close()


def _warn(option: str, what: str) -> None:
    log.warning(
        "hook", f"{option}: the command {what}; check it, and run it by hand", option=option
    )
