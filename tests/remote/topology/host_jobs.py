"""Define the jobs that the tests of `HostPool` run on simulated hosts."""

from __future__ import annotations

import os
import signal
from pathlib import Path

from msgspec import Struct

from bkctl.errors import BkctlError
from bkctl.storage.url import StorageSpec, open_storage


class Read(Struct, frozen=True):
    """A job that reads an object. The process that creates the file `dies_once` kills its agent."""

    storage: StorageSpec
    name: str
    work_dir: Path | None = None
    dies_once: Path | None = None


def read(job, emit, cancelled):
    emit("begun")
    if job.dies_once is not None and not job.dies_once.exists():
        job.dies_once.touch()
        os.kill(os.getppid(), signal.SIGKILL)
        os._exit(1)
    with open_storage(job.storage) as storage:
        emit((storage.read(job.name), job.storage.scheme, job.work_dir))


def refuse(job):
    raise BkctlError("no route")


def exit_agent(store):
    os._exit(1)
