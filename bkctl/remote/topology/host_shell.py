"""Call shell functions on a host over one SSH session, which finally becomes the host's worker.

The SSH command is one constant line that every login shell accepts, including csh and fish. It
starts `sh`, which reads the functions and then the calls from its standard input. Paths therefore
never pass through the login shell, and the host needs no SFTP server.
"""

from __future__ import annotations

import asyncio
import contextlib
import shlex
from collections.abc import Iterable

import asyncssh

from bkctl.remote.topology import protocol
from bkctl.remote.topology.ssh import HostDownError

REPLY_SECONDS = 120.0
EXIT_SECONDS = 20.0

_COMMAND = """exec sh -c 'IFS= read -r line; eval "$(printf %b "$line")"' bkctl"""
_CALL = "bkctl-call "
_MAIN = f"""
reply() {{ printf '\\n%s%s\\n' '{protocol.PREFIX}' "$*"; }}
while IFS= read -r line; do
  case $line in
    "") ;;
    "{_CALL}"*) eval "$(printf %b "${{line#{_CALL}}}")";;
    *) exit 1;;
  esac
done
"""


class HostShell:
    """A shell on a remote host, in which shell functions can be called over SSH.

    Each function must answer exactly once, through the shell function `reply`.
    """

    def __init__(self, process: asyncssh.SSHClientProcess[bytes], functions: str) -> None:
        self.process = process
        self._last_error_line = ""
        self._is_sending_data = False
        process.stdin.write(_as_line(functions + _MAIN))
        self._tasks = [asyncio.ensure_future(each) for each in (self._read_errors(), self._beat())]

    @classmethod
    async def open(cls, connection: asyncssh.SSHClientConnection, functions: str) -> HostShell:
        """Start a shell over an SSH connection, and define the shell `functions` in it."""
        return cls(await connection.create_process(_COMMAND, encoding=None), functions)

    async def call(
        self, *words: object, data: Iterable[bytes] = (), seconds: float = REPLY_SECONDS
    ) -> str:
        """Call a shell function on the host with `data` as its input, and return its reply.

        Raise HostDownError if the host makes no progress for `seconds`.
        """
        stdin = self.process.stdin
        stdin.write(_as_line(_CALL + shlex.join(map(str, words))))
        try:
            for piece in data:
                self._is_sending_data = True
                stdin.write(piece)
                await asyncio.wait_for(stdin.drain(), seconds)
            return await self._reply(seconds)
        except TimeoutError:
            raise HostDownError(f"it accepts no data for {seconds:.0f} s") from None
        finally:
            self._is_sending_data = False

    async def ask_worker(self, line: bytes) -> str:
        """Send a line to the worker that has replaced the shell, and return its reply."""
        self.process.stdin.write(line + b"\n")
        return await self._reply(REPLY_SECONDS)

    async def close(self) -> None:
        """Tell the shell or the worker to exit, and wait for it."""
        with contextlib.suppress(OSError, asyncssh.Error, asyncio.TimeoutError):
            self.process.stdin.write_eof()
            await asyncio.wait_for(self.process.wait_closed(), EXIT_SECONDS)
        for task in self._tasks:
            task.cancel()

    async def _reply(self, seconds: float) -> str:
        try:
            return await asyncio.wait_for(self._read_reply(), seconds)
        except TimeoutError:
            raise HostDownError(f"bkctl does not start within {seconds:.0f} s") from None

    async def _read_reply(self) -> str:
        while line := (await self.process.stdout.readline()).decode(errors="replace"):
            if line.startswith(protocol.PREFIX):
                return line.removeprefix(protocol.PREFIX).strip()
        await self._tasks[0]
        raise HostDownError(
            f"bkctl exited there before its worker started: {self._last_error_line or 'no message'}"
        )

    async def _read_errors(self) -> None:
        with contextlib.suppress(OSError, asyncssh.Error):
            while line := (await self.process.stderr.readline()).decode(errors="replace"):
                self._last_error_line = line.strip()[:300] or self._last_error_line

    async def _beat(self) -> None:
        with contextlib.suppress(OSError, asyncssh.Error):
            while True:
                await asyncio.sleep(protocol.HEARTBEAT_SECONDS)
                if not self._is_sending_data:
                    self.process.stdin.write(b"\n")


def _as_line(script: str) -> bytes:
    """Return `script` as one line, from which `printf %b` restores it."""
    escaped = script.replace("\\", "\\\\").replace("\n", "\\n")
    return escaped.encode(errors="surrogateescape") + b"\n"
