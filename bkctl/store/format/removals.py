"""Recognize the version edits by which a repair tool has removed SST files from a MANIFEST.

RocksDB also deletes files without adding any: for DeleteFilesInRange, and for a compaction without
output. Such a file stays on disk while a reader pins it, so only the form of the edit tells:

    ldb unsafe_remove_sst_file   starts a new MANIFEST, whose only edit after the initial state
                                 deletes one file; the file and the old MANIFEST stay on disk
    an edit appended by hand     lacks the next file number, which RocksDB puts in every edit

Either is at the end of the MANIFEST, because RocksDB starts a new one when it opens a store.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct

from bkctl.store.format.manifest import LiveFile, VersionSet, live_file
from bkctl.store.format.version_edit import FAMILY_ID, NEXT_FILE, VersionEdit


class RemovedSst(Struct, frozen=True):
    """A removed SST file and its encoded entry.

    `starts_manifest` says that the edit has the form of `ldb unsafe_remove_sst_file`.
    """

    file: LiveFile
    entry: bytes
    starts_manifest: bool


class RemovalTracker(VersionSet):
    """A VersionSet that also keeps the entries of the files that a repair tool has removed."""

    def __init__(self) -> None:
        super().__init__()
        self._removals: list[RemovedSst] = []
        self._last_removal = 0

    @property
    def removals(self) -> list[RemovedSst]:
        """The SST files that a repair tool removed, or [] if RocksDB has written edits since."""
        return self._removals if self._last_removal == len(self._edits.checksums) else []

    def _apply(self, edit: VersionEdit) -> None:
        family_id = edit.numbers.get(FAMILY_ID, 0)
        if edit.deleted and not edit.new_files and (family := self.families.get(family_id)):
            is_appended = NEXT_FILE not in edit.numbers
            if is_appended or (NEXT_FILE not in self.counters and len(edit.deleted) == 1):
                position = len(self._edits.checksums)
                if position > self._last_removal + 1:
                    self._removals = []
                self._last_removal = position
                self._removals += (
                    RemovedSst(live_file(entry, family_id, family.name), entry, not is_appended)
                    for number in edit.deleted
                    if (entry := family.files.get(number))
                )
        super()._apply(edit)

    def undo(self, removals: Iterable[RemovedSst]) -> None:
        """Add the removed SST files back at their old levels; call this before `take_changes`."""
        for each in removals:
            self._change_files(each.file.family_id, (), [(each.file.number, each.entry)])
            self._known.add(each.file.number)
