"""Describe on which machines a backup's files were read."""

from __future__ import annotations

from msgspec import Struct


class ReadPlace(Struct, frozen=True):
    """The machines that have read a backup's files.

    `hosts` are the remote ones. If this machine has read files itself, `reason` says why.
    """

    hosts: tuple[str, ...] = ()
    reason: str = ""
