"""Run the rehearsal: python -m tests.rehearsal NEW_DIRECTORY REGIONS SST_FILES."""

import resource
import sys
from pathlib import Path

from tests.rehearsal.busy_log import rehearse_log
from tests.rehearsal.steps import FEWEST_BACKUPS, HEADING, Rehearsal

if __name__ == "__main__":
    folder, regions, files = Path(sys.argv[1]).resolve(), int(sys.argv[2]), int(sys.argv[3])
    if 0 <= (limit := resource.getrlimit(resource.RLIMIT_NOFILE)[1]) <= files:
        sys.exit(f"The rescue opens {files} files, but `ulimit -Hn` is {limit}. Lower SST_FILES.")
    rehearsal, smaller = Rehearsal(folder), Rehearsal(folder / "smaller")
    print(HEADING)
    rehearse_log(rehearsal, folder / "log", 56, 12, 500, latency=0.03)  # a million parts
    rehearsal.rescue(files)
    rehearsal.schedule(regions, 100, compares=True)
    # A bug has all keys examined and scanned again, which takes three times as long.
    print("With a fiftieth of the Regions:")
    smaller.schedule(max(100, regions // 250 * 5), FEWEST_BACKUPS, plants_bug=True)
    sys.exit(bool(rehearsal.problems + smaller.problems))
