"""Run one scenario under faults, and judge each outcome. Verdicts in capitals are failures."""

import errno
import json
import os
import re
import shutil
import signal
from pathlib import Path

from tests.sweep.faults import kind_of
from tests.sweep.oracle import BYSTANDERS, state
from tests.sweep.runner import HANG, HOOK_RAN, in_fork, run_bkctl

NOT_REACHED, OUTSIDE = "not reached", "OUTSIDE THE TARGET"
_KEPT = "store", "live"
_OF_A_BASE = {"base", "start_ts", "covered", "total_kvs", "crc64xor", "schemas"}
_SKIPPED = re.compile(r"warning: .*(was skipped|are unknown): .*Permission denied")
_DEAD_DISK = re.compile(r"store (store/tikv\d) is left out: \1/.*\(Input/output error\)")
_BLAME = re.compile(r"\bcorruption:|(is|are) corrupt(?!,)|--skip-damaged|cannot write the output")


def set_up(folder, scenario):
    """Create the scenario's files in `folder/box`, change to it, and return the command."""
    for each in BYSTANDERS:
        (folder / "box" / each).parent.mkdir(parents=True, exist_ok=True)
        (folder / "box" / each).touch()
    os.chdir(folder / "box")
    os.environ.update(TMPDIR=f"{folder}/box/tmp", XDG_STATE_HOME=f"{folder}/box/state")
    for step in scenario.setup:
        if callable(step):
            assert in_fork(step)
        else:
            done = run_bkctl(_with_moments(step))
            assert done.code == (5 if step.startswith("verify") else 0), done.said
    shutil.copytree(".", "../saved", ignore=shutil.ignore_patterns(*_KEPT))
    return _with_moments(scenario.command)


def _with_moments(command):
    return command.format(*json.loads(Path("../moments").read_text()))


class Trial:
    """Compares runs under a fault with the states before and after a `clean` run."""

    def __init__(self, scenario, command, service):
        self._scenario, self._command, self._service = scenario, command, service
        self._continued = set()
        self._reset()
        self._before = self._state()
        self.clean = self._run({"root": os.getcwd()})
        assert self.clean.code == scenario.code, self.clean.said
        self._wanted = self._state()

    def attempt(self, fault):
        """Return the run under a fault, its verdict, and the evidence for that."""
        self._reset()
        run = self._run({"root": os.getcwd(), **fault})
        return run, *(self._judge(run, fault) if run.calls else (NOT_REACHED, ""))

    def _reset(self):
        for path in Path().iterdir():
            if path.name not in _KEPT:
                (shutil.rmtree if path.is_dir() else os.unlink)(path)
        shutil.copytree("../saved", ".", dirs_exist_ok=True)
        self._service("reset")

    def _state(self):
        return state() | self._service("state")

    def _run(self, fault, more=""):
        command = self._service("begin", self._command + more, fault)
        run = run_bkctl(command, fault)
        run.calls.extend(self._service("end"))
        if run.code == 0 and self._scenario.then:
            then = run_bkctl(self._scenario.then)
            return run._replace(code=then.code, said=run.said + then.said)
        return run

    def _judge(self, run, fault):
        if run.code == HANG:
            return "HANG", ""
        is_signalled = run.code == -fault.get("signal", 0) or _is_aborted_by_library(run)
        if (run.code < 0 and not is_signalled) or re.search("Traceback|internal error", run.said):
            return "CRASH", ""
        if fault.get("hang") and run.code and HOOK_RAN not in run.said:
            return "NO HOOK", ""
        found = self._state()
        if changed := [key for key in ("bystanders", "store") if found[key] != self._before[key]]:
            return OUTSIDE, changed
        if _is_bad_sector(run, fault):
            found["repo:findings"] = self._wanted["repo:findings"]
        elif (blame := _BLAME.search(run.said)) and not _deserves(blame[0], run, self.clean):
            return "BLAME", blame[0]
        # By the manual, a backup or a finding that the user may not read is skipped with a warning.
        if run.code == 0 and fault.get("errno") == errno.EACCES and _SKIPPED.search(run.said):
            return "denied", ""
        if run.code == 0:
            return self._judge_success(run, found)
        wrong = _differences(found, self._before, self._wanted)
        if _denies_data_file(run, fault):
            wrong.pop("repo:denials", None)  # This finding is true, and the next run must clear it.
        # These outputs are unfinished after a failure, and the next run must complete them.
        if wrong := {k: v for k, v in wrong.items() if not k.startswith(("cluster", "export"))}:
            return "DAMAGE", wrong
        if found == self._wanted or _is_bad_sector(run, fault):
            return "refused", ""
        return self._judge_next_run(found.get("cluster", ""))

    def _judge_success(self, run, found):
        if self._scenario.code:
            return "DIFFERENT", f"the exit code must be {self._scenario.code}"
        if not (wrong := _differences(found, self._wanted)):
            return "exact", ""
        facts = {key.partition(":")[2] for key in wrong}
        if "base" in facts and facts <= _OF_A_BASE and "warning" in run.said:
            return "other base", ""
        if self._command.startswith("prune") and not _differences(
            found, self._before, self._wanted
        ):
            return "kept more", ""
        return "DIFFERENT", wrong

    def _judge_next_run(self, cluster):
        tops = (each for each in Path().iterdir() if each.name not in (*_KEPT, "tmp"))
        left = tuple(sorted(kind_of(str(path)) for top in tops for path in top.rglob("*")))
        if (left, cluster) not in self._continued:
            again = self._run({})
            if again.code and "--resume" in again.said:
                again = self._run({}, " --resume")
            wrong = _differences(self._state(), self._wanted)
            if wrong or again.code != self._scenario.code:
                return "NEXT RUN", (again.code, again.said[-400:], wrong)
            if not any("checkpoint" in path for path in left):
                self._continued.add((left, cluster))
        return "refused", ""


def _is_aborted_by_library(run):
    """Return whether a library's own thread aborted for lack of memory, as gRPC's threads do."""
    call, _, _, python_stack = run.calls[0]
    return run.code == -signal.SIGABRT and call == "alloc" and not python_stack


def _deserves(blame, run, clean):
    if len(_DEAD_DISK.findall(run.said)) > 1:
        return True  # Two of three stores keep returning I/O errors, so only a salvage can help.
    return clean.code == 5 or blame in clean.said or "corrupt" in clean.said


def _denies_data_file(run, fault):
    """Return whether the access to a backup's data file, or to a directory above it, was denied."""
    if fault.get("errno") != errno.EACCES:
        return False
    if re.fullmatch(r"repo(/\w+)?", fault["path"]):
        return ".sst: cannot be looked up (Permission denied)" in run.said
    return bool(re.fullmatch(r"repo/.*\.sst", fault["path"]))


def _is_bad_sector(run, fault):
    """Return whether a backup's data file gave three I/O errors, which makes it corrupt."""
    is_data = re.fullmatch(r"(repo|store/(full|log))/.*\.(sst|log)", fault["path"])
    is_read = fault["call"] in ("open", "read") and fault.get("errno") == errno.EIO
    return bool(is_data) and is_read and len(run.calls) >= 3


def _differences(found, *allowed):
    return {
        key: (found.get(key), allowed[-1].get(key))
        for key in sorted(set(found).union(*allowed))
        if all(found.get(key) != each.get(key) for each in allowed)
    }
