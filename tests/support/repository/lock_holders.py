"""Holders of a repository lock, on this machine and on another."""

from __future__ import annotations

from msgspec import structs

from bkctl.repository.locking.owner import Holder, this_process


def elsewhere(**fields: object) -> Holder:
    """Return a repository lock holder on another host."""
    holder = structs.replace(
        this_process("backup", 1.7e9), host="other", pid=77, boot_id="another", token="theirs"
    )
    return structs.replace(holder, **fields)


def dead_here() -> Holder:
    """Return a dead repository lock holder on this host, whose process ID has been reused."""
    here = this_process("backup", 1.7e9)
    return structs.replace(here, process_started=here.process_started + 1, token="dead")
