"""Check an unpacked single file against its list of files: `check.py BUILD [TARGET]`.

With TARGET, then rename the directory to it, unless another start has already completed that.
"""

import os
import sys


def is_complete(home: str, build: str) -> bool:
    """Return whether the directory `home` has all files of `build`, with the right sizes."""
    try:
        with open(f"{home}/files", "rb") as listing:
            *lines, last = listing.read().splitlines()
        prefix = os.fsencode(home) + b"/"
        entries = (line.split(b" ", 1) for line in lines)
        return last == build.encode() and all(
            os.stat(prefix + name).st_size == int(size) for size, name in entries
        )
    except (OSError, ValueError):
        return False


def publish(home: str, target: str, build: str) -> None:
    """Rename `home` to `target`, and replace a damaged copy there."""
    import shutil

    try:
        os.rename(home, target)
    except OSError:
        if os.lstat(target).st_uid != os.geteuid():
            sys.exit(f"{target} belongs to another user")
        if not is_complete(target, build):
            os.rename(target, f"{home}-damaged")
            os.rename(home, target)
            shutil.rmtree(f"{home}-damaged", ignore_errors=True)


def main(build: str, target: str = "") -> None:
    """Exit with a message if the directory that holds this script is incomplete."""
    home = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
    if not is_complete(home, build):
        sys.exit("the unpacked files are incomplete")
    if target:
        try:
            publish(home, target, build)
        except OSError as e:
            sys.exit(e.strerror)
    else:
        print(build, "is complete")  # an emptied script would also exit with 0


if __name__ == "__main__":
    main(*sys.argv[1:])
