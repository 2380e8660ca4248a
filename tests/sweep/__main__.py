"""Fail each distinct file call and request of bkctl's commands in turn, and judge the results.

A fault must not cause a wrong result with exit code 0, a change outside the target, a false
finding, a traceback or a hang, and the next run must succeed. If a call never returns, a scheduled
command must end, run its hook and stop holding GC. WORK_DIR/results.jsonl gets the details, and a
later run skips the faults that have passed there. This needs Linux, a C23 compiler, and CPython's
headers.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.sweep.faults import plan
from tests.sweep.runner import preload
from tests.sweep.scenarios import SCENARIOS
from tests.sweep.services import REQUEST, serving
from tests.sweep.shim import build_shim
from tests.sweep.trial import NOT_REACHED, OUTSIDE, Trial, set_up

_SCENARIO = "SWEEP_SCENARIO"
_SCHEDULED = "backup", "seal", "prune", "verify", "status", "merge", "copy"
_ENVIRONMENT = {
    "OPENBLAS_NUM_THREADS": "1",
    "JE_ARROW_MALLOC_CONF": "background_thread:false",
    "GRPC_ENABLE_FORK_SUPPORT": "0",
    "NO_GCE_CHECK": "true",
    "BKCTL_PROGRESS": "none",
}


def main():
    parser = argparse.ArgumentParser("python -m tests.sweep", description=__doc__)
    parser.add_argument("work_dir", type=lambda path: Path(path).resolve())
    parser.add_argument("scenarios", nargs="*", default=SCENARIOS, help=", ".join(SCENARIOS))
    parser.add_argument("--most", type=int, help="the number of faults for each scenario")
    parser.add_argument("--only", default="", help="a regular expression for the faults' names")
    parser.add_argument("--seed", default="1")
    parser.add_argument("--jobs", type=int, default=os.cpu_count())
    options = parser.parse_args()
    if _SCENARIO in os.environ:
        return sweep(os.environ[_SCENARIO], options)
    options.work_dir.mkdir(parents=True, exist_ok=True)
    shim = build_shim(options.work_dir)
    kept = {key: os.environ[key] for key in ("PATH", "PYTHONPATH") if key in os.environ}
    environment = kept | _ENVIRONMENT | {"LD_PRELOAD": str(shim), "HOME": str(options.work_dir)}

    def run(name):
        command = [sys.executable, "-m", "tests.sweep", *sys.argv[1:]]
        return subprocess.call(command, env=environment | {_SCENARIO: name})

    with ThreadPoolExecutor(options.jobs) as threads:
        codes = list(threads.map(run, options.scenarios))
    verdicts = Counter(each["verdict"] for each in _results(options.work_dir))
    print(f"{verdicts.total() - verdicts[NOT_REACHED]} faults: {dict(verdicts)}")
    return int(any(codes) or any(map(str.isupper, verdicts)))


def _results(work_dir):
    """Return the latest result of each fault."""
    with (work_dir / "results.jsonl").open("a+") as results:
        results.seek(0)
        latest = {(row["scenario"], row["name"]): row for row in map(json.loads, results)}
    return latest.values()


def sweep(name, options):
    scenario, folder, started_at = SCENARIOS[name], options.work_dir / name, time.monotonic()
    own = (each for each in _results(options.work_dir) if each["scenario"] == name)
    done = {each["name"] for each in own if not each["verdict"].isupper()}
    preload(with_clients=scenario.service is not None)
    shutil.rmtree(folder, ignore_errors=True)
    command, verdicts = set_up(folder, scenario), Counter()
    with serving(scenario.service) as service:
        trial = Trial(scenario, command, service)
        has_files = scenario.service is None or scenario.service.has_files
        calls = [each for each in trial.clean.calls if has_files or each[0] == REQUEST]
        faults = plan(calls, options.seed, may_hang=command.split()[0] in _SCHEDULED)
        faults = [each for each in faults if re.search(options.only, each[0])]
        for label, fault in [each for each in faults if each[0] not in done][: options.most]:
            run, verdict, why = trial.attempt(fault)
            verdicts[verdict] += 1
            row = {"scenario": name, "name": label, "fault": fault, "verdict": verdict, "why": why}
            row |= {"code": run.code, "said": run.said[-2000:], "first": run.calls[:1]}
            with (options.work_dir / "results.jsonl").open("a") as results:
                results.write(json.dumps(row) + "\n")
            if verdict.isupper():
                print(f"{verdict}: {name}: {label}: {why}", flush=True)
            if verdict == OUTSIDE:
                break  # The stores are not reset.
    seconds = time.monotonic() - started_at
    print(f"{name}: {verdicts.total()} of {len(faults)} in {seconds:.0f} s: {dict(verdicts)}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
