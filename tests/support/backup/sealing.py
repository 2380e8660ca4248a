"""Alter per-store backups, and seal them."""

from __future__ import annotations

from msgspec import structs

from bkctl.backup.parts.parts_dir import PartsFolder
from bkctl.backup.parts.state import PartState
from bkctl.storage.url import open_storage, parse_storage
from tests.backup.parts.commands import Fleet
from tests.backup.parts.conftest import FIRST_ID
from tests.support.backup.real_parts import ACKED as FIGURES
from tests.support.backup.real_parts import figures

# The store that tikv1 is, and that the acknowledged writes are read from.
CHOSEN, FIRST = FIRST_ID, 0


def sealed(fleet: Fleet) -> None:
    done = fleet.seal()
    assert done.code == 0, done.stderr
    assert figures(done.document) == FIGURES


def rewrite(fleet: Fleet, store: int, **changes: object) -> None:
    """Change fields of the state that a store's `--part` backup recorded, keeping it readable."""
    with open_storage(parse_storage(str(fleet.storage))) as storage:
        parts_folder = PartsFolder(storage, fleet.name)
        state = parts_folder.read_state(store)
        assert state is not None
        parts_folder.write_state(structs.replace(state, **changes))


def state_of(fleet: Fleet, store: int) -> PartState:
    with open_storage(parse_storage(str(fleet.storage))) as storage:
        state = PartsFolder(storage, fleet.name).read_state(store)
        assert state is not None
        return state
