"""A progress listener that fails."""

import io


class Broken(io.StringIO):
    """An output stream whose reader has gone, like a broken pipe."""

    def write(self, text: str) -> int:
        raise BrokenPipeError(32, "Broken pipe")
