"""Choose the faults for a command, from the calls of a run without faults.

Calls are alike if they have the same kind of file, source line and enclosing error handlers. Each
mode fails a random call of each such group. Every request is a group of its own.
"""

import errno
import itertools
import random
import re
import signal
from collections import Counter, defaultdict
from functools import cache
from pathlib import Path

import bkctl
from tests.static.handlers import continuations
from tests.sweep.services import REQUEST

_RANDOM = re.compile(
    r"(?<=bkctl-tmp-)[^/]+|(?<=-)[a-z0-9_]{8}(?=/|$)|\d{13}(?=_)|(?<=/)[0-9a-f]{28,}(?=$|\.json)"
)
_SHARED = re.compile(r"storage/|process/(folders|files/)")
_READS = "open", "read", "stat", "fstat", "readdir"
_OTHER_ERRNOS = {
    "open": (errno.EMFILE, errno.EACCES, errno.ESTALE),
    "create": (errno.EMFILE, errno.EACCES, errno.EIO),
    "stat": (errno.ENOMEM, errno.ESTALE),
    "write": (errno.EIO,),
    "fsync": (errno.ENOSPC,),
}


def kind_of(path):
    path = re.sub(r"[^/]*\.(sst|csv|sql|log|meta)$", r"N.\1", _RANDOM.sub("*", path))
    return re.sub(r"[0-9a-f]{16,}|\d+", "N", path)


def plan(calls, seed, *, may_hang):
    """Return (name, settings) for each fault, in a random order."""
    groups, seen = defaultdict(list), Counter()
    for call, path, stack_id, stack in calls:
        site = call, path if call == REQUEST else _RANDOM.sub("*", path), stack_id
        seen[site] += 1
        own = [f"{call} {path} {seen[site]}"] if call == REQUEST else _groups(call, path, stack)
        for group in own:
            groups[group].append((*site, seen[site]))
    found = []
    for group, sites in groups.items():
        chance = random.Random(f"{seed} {group}")
        site = dict(zip(("call", "path", "stack", "nth"), chance.choice(sites), strict=True))
        found += ((f"{mode} {group}", site | own) for mode, own in _modes(site["call"], chance))
        if may_hang and site["call"] != "alloc":
            found.append((f"hang {group}", site | {"hang": 1, "how": "refused", "times": 0}))
    return sorted(found, key=lambda each: random.Random(f"{seed} {each[0]}").random())


def _modes(call, chance):
    if call == REQUEST:
        yield "once", {"how": "refused", "times": 1}
        yield "lost", {"how": "lost", "times": 1}
        yield "lasting", {"how": "refused", "times": 0}
        return
    if call == "alloc":
        yield "memory", {"errno": errno.ENOMEM, "times": 1}
        return
    usual = errno.ENOSPC if call in ("write", "create", "mkdir") else errno.EIO
    yield "once", {"errno": usual, "times": 1}
    yield "lasting", {"errno": usual, "times": 0}
    if call in _READS:  # This outlasts the retries of one read, but a later read succeeds.
        yield "thrice", {"errno": usual, "times": 3}
    if call in _OTHER_ERRNOS:
        yield "errno", {"errno": chance.choice(_OTHER_ERRNOS[call]), "times": 1}
    if call == "write":
        yield "short", {"short": 1, "times": 1}
    if call in ("write", "rename", "link", "unlink"):
        yield "signal", {"signal": int(chance.choice((signal.SIGTERM, signal.SIGKILL))), "times": 1}


def _groups(call, path, stack):
    """Return a call's groups. A shared layer's own lines are swept apart from its callers."""
    frames = stack.split()
    inner = list(itertools.takewhile(_SHARED.match, frames))
    outer = frames[len(inner) :]
    place = " ".join([*outer[:1], *filter(_may_absorb, outer[1:])])
    if not inner:
        return [f"{call} {kind_of(path) if call != 'stat' or '.' in path else path[:3]} {place}"]
    own = " ".join([call, *inner[:1], *filter(_may_absorb, inner[1:])])
    is_transfer = call in ("read", "readdir", "write", "fsync", "unlink")
    if (is_transfer or (call == "open" and path.endswith(".sst"))) and not path.startswith("tmp"):
        return [own, f"{call} {kind_of(path)} {place}"]
    return [own, f"lookup {place}"]


@cache
def _may_absorb(frame):
    file, line = frame.split(":")
    return any(int(line) in each.lines for each in continuations(Path(bkctl.__path__[0], file)))
