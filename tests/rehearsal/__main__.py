"""Run the rehearsal: python -m tests.rehearsal NEW_DIRECTORY REGIONS SST_FILES."""

import sys
from pathlib import Path

from tests.rehearsal.steps import HEADING, Rehearsal

if __name__ == "__main__":
    rehearsal = Rehearsal(Path(sys.argv[1]).resolve())
    print(HEADING)
    rehearsal.rescue(int(sys.argv[3]))
    rehearsal.schedule(int(sys.argv[2]), 100, is_thorough=True)
    sys.exit(bool(rehearsal.problems))
