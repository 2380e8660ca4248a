"""`bkctl completion`: what makes a shell complete bkctl's commands, options and values.

The script that is printed asks `bkctl __complete` at each Tab; see
`bkctl.commands.query.completion_candidates`.
"""

from __future__ import annotations

from enum import Enum
from typing import Annotated

import typer

from bkctl.commands.options.output import ConfigOptions

HELP = """\
Completed are commands, options, their values where there is a choice, and names of backups where
the repository is a local directory. Nothing is installed: the script goes to stdout.

\b
Example:
  source <(bkctl completion bash)        in ~/.bashrc
  source <(bkctl completion zsh)         in ~/.zshrc, behind compinit
  bkctl completion fish | source         in ~/.config/fish/config.fish

\b
Exit codes: 0 printed; 2 no such shell.
"""

# What is typed comes as it stands: bash splits words at : and =, so it gives the line and the part
# of it that it will replace. Without a candidate, names of files are offered.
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


class Shell(str, Enum):
    """The shells that can complete."""

    BASH = "bash"
    ZSH = "zsh"
    FISH = "fish"


_SCRIPTS = {Shell.BASH: _BASH, Shell.ZSH: _ZSH, Shell.FISH: _FISH}


def completion(
    *,
    shell: Annotated[Shell, typer.Argument(help="Whose script to print.")],
    settings: ConfigOptions,
) -> None:
    """Print a shell's script."""
    typer.echo(_SCRIPTS[shell], nl=False)
