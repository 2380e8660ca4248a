"""Report corruption in an SST file, always with the file name and the offset of the block."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from msgspec import Struct

from bkctl.errors import CorruptionError, SourceError


class Damage(Struct, frozen=True):
    """One instance of corruption in a file.

    - `file`: the file's name.
    - `offset`: the position of the affected block or footer.
    - `what`: a description of the problem.
    """

    file: str
    offset: int
    what: str

    def __str__(self) -> str:
        return f"{self.file}: at offset {self.offset}: {self.what}"


@contextmanager
def located(file: str, offset: int) -> Iterator[None]:
    """Prefix a CorruptionError or SourceError raised in the block with the file name and offset."""
    try:
        yield
    except CorruptionError as e:
        raise CorruptionError(str(Damage(file, offset, str(e)))) from None
    except SourceError as e:
        raise SourceError(str(Damage(file, offset, str(e)))) from None


class DamageList:
    """The distinct instances of corruption in one file, in the order found, up to `LIMIT`.

    The limit keeps a completely corrupt file from exhausting memory.
    """

    LIMIT = 1000

    def __init__(self, file: str) -> None:
        """Create an empty list for the file named `file`."""
        self._file = file
        self._found: dict[Damage, None] = {}
        self._more = False

    def add(self, offset: int, what: str) -> None:
        """Record a problem at byte `offset` of the file, with the description `what`."""
        damage = Damage(self._file, offset, what)
        if len(self._found) < self.LIMIT:
            self._found[damage] = None
        elif damage not in self._found:
            self._more = True

    def add_error(self, offset: int, error: CorruptionError) -> None:
        """Record `error` at the offset named in its message, or at `offset` if it names none."""
        text = str(error)
        start = f"{self._file}: at offset "
        if text.startswith(start):
            place, _, text = text.removeprefix(start).partition(": ")
            offset = int(place)
        self.add(offset, text)

    @contextmanager
    def noting(self, offset: int) -> Iterator[None]:
        """Catch a CorruptionError in the `with` block and add it to this list of problems.

        `offset` is recorded as the problem's position in the file, unless the error names its own.
        """
        try:
            yield
        except CorruptionError as e:
            self.add_error(offset, e)

    def __bool__(self) -> bool:
        return bool(self._found)

    def all(self) -> list[Damage]:
        """Return the corruption found in the file; an extra last item marks a truncated list."""
        found = list(self._found)
        if self._more:
            found.append(
                Damage(
                    self._file,
                    0,
                    f"the file has more corruption than the {self.LIMIT} places listed above",
                )
            )
        return found


class FirstDamage(DamageList):
    """A collector of problems in a corrupt file that raises CorruptionError at the first one."""

    def add(self, offset: int, what: str) -> None:
        raise CorruptionError(str(Damage(self._file, offset, what))) from None
