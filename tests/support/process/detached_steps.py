"""A step for the tests of detached calls."""

import os
import signal


def kill_the_caller_and_write(path):
    os.killpg(os.getppid(), signal.SIGKILL)
    with open(path, "w") as pipe:
        pipe.write("done")
