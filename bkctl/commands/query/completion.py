"""`bkctl completion`: prints a shell script for tab completion of commands, options and values.

The script runs `bkctl __complete` on each Tab; see `bkctl.commands.query.completion_candidates`.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

import typer

from bkctl.commands.options.reporting.output import ConfigOptions

HELP = """\
The script completes commands, options, option values with fixed choices, and backup names in a
local repository. Nothing is installed: the script is printed on stdout.

\b
Example:
  source <(bkctl completion bash)        # in ~/.bashrc
  source <(bkctl completion zsh)         # in ~/.zshrc, after compinit
  bkctl completion fish | source         # in ~/.config/fish/config.fish

\b
Exit codes: 0 success; 2 unsupported shell.
"""

# bash splits words at : and =, so the script passes the unsplit line and the part that bash will
# replace. If there is no candidate, the shell offers file names.
_BASH = """\
_bkctl() {
    mapfile -t COMPREPLY < <(
        bkctl __complete bash "$2" "${COMP_LINE:0:COMP_POINT}" 2>/dev/null)
}
complete -o bashdefault -o default -F _bkctl bkctl
"""
_ZSH = """\
#compdef bkctl
_bkctl() {
    local -a found
    found=("${(@f)$(bkctl __complete zsh "${(@Q)words[2,CURRENT]}" 2>/dev/null)}")
    if [[ -n "$found[1]" ]]; then
        _describe bkctl found
    else
        compset -P '--*='
        _files
    fi
}
if [[ "$funcstack[1]" = _bkctl ]]; then _bkctl "$@"; else compdef _bkctl bkctl; fi
"""
_FISH = """\
function __bkctl_complete
    set -l words (commandline -opc) (commandline -ct)
    set -l found (bkctl __complete fish $words[2..-1] 2>/dev/null)
    if set -q found[1]
        printf '%s\\n' $found
    else
        __fish_complete_path (string replace -r -- '^--[^=]*=' '' $words[-1])
    end
end
complete -c bkctl -k -f -a '(__bkctl_complete)'
"""


class Shell(StrEnum):
    """The shells for which bkctl has a completion script."""

    BASH = "bash"
    ZSH = "zsh"
    FISH = "fish"


_SCRIPTS = {Shell.BASH: _BASH, Shell.ZSH: _ZSH, Shell.FISH: _FISH}


def completion(
    *,
    shell: Annotated[
        Shell, typer.Argument(help="Shell to print the completion script for: bash, zsh or fish.")
    ],
    settings: ConfigOptions,
) -> None:
    """Print the completion script for a shell."""
    typer.echo(_SCRIPTS[shell], nl=False)
