"""Define the shell functions that find, install and start bkctl on a host.

A private directory, called the root here, holds the copies of the single file:

    NAME/bkctl       the file; NAME is VERSION-MACHINE-BUILD
    NAME/checked     its SHA-256, and its inode, size and change time when that was computed
    NAME/part.*      a file that is being received
    NAME/unpacked/   the directory into which the file unpacks itself
    NAME.lock        every run that uses NAME holds a shared lock, which its worker inherits

Nothing is removed without the exclusive lock, so a host without `flock` keeps its old copies. Lock
files are empty and stay, because two runs could otherwise lock different files of the same name.

A function that can fail replies with the reason, and otherwise with an empty line.
"""

from __future__ import annotations

from bkctl.process.host.priority import NICE
from bkctl.process.host.single_file import UNPACK_DIR_VARIABLE
from bkctl.remote.topology.protocol import COMMAND

FUNCTIONS = rf"""
umask 077
has() {{ command -v "$1" >/dev/null 2>&1; }}
low=
has nice && low="nice -n {NICE}"
ionice -c 2 -n 7 true 2>/dev/null && low="$low ionice -c 2 -n 7"
fail() {{ reply "$(printf '%s\n' "${{1:-no message}}" | tail -n 1)"; }}
in_home() {{ case $1 in "~/"*) path=$HOME${{1#"~"}};; *) path=$1;; esac; }}

# VERSION PROGRAM...: reply with the number of programs before the first of this version, and the
# first other version.
find_installed() {{
  wanted="bkctl $1" skipped=0 other=
  shift
  for path do
    in_home "$path"
    if version=$("$path" --version 2>/dev/null </dev/null); then
      case $version in "$wanted"|"$wanted "*) break;; esac
      other=${{other:-"$version at $path"}}
    fi
    skipped=$((skipped + 1))
  done
  reply "$skipped|$other"
}}
start_installed() {{ in_home "$1"; shift; exec "$path" {COMMAND} "$@"; }}

# Reply with the architecture, the user's ID, the missing programs and the C library.
describe() {{
  missing=
  for tool in cat chmod gzip head id ls mkdir mv rm sha256sum stat tail tar uname; do
    has $tool || missing="$missing $tool"
  done
  libc=$(getconf GNU_LIBC_VERSION 2>/dev/null || ldd --version 2>&1 | head -n 1)
  reply "$(uname -m)|$(id -u)|$missing|$libc"
}}

is_private() {{
  [ -O "$1" ] && case $(ls -ld "$1") in drwx--[-S]---*) true;; *) false;; esac
}}
remove_unused() {{ ( flock -xn 8 && $low rm -rf "$1" ) 2>/dev/null 8<>"$1.lock"; }}

# ROOT NAME MACHINE: remove the other copies, and reply "found" if this one is there. Hosts of
# another architecture may share the directory.
survey() {{
  in_home "$1"
  is_private "$path" || {{ reply; return; }}
  for other in "$path"/*-"$3"-*; do
    [ -d "$other" ] && [ "$other" != "$path/$2" ] && remove_unused "$other"
  done
  if [ -f "$path/$2/bkctl" ]; then reply found; else reply; fi
}}

# ROOT NAME VERSION-BUILD: select and lock the copy that the functions below work on, and remove
# what killed runs left.
enter() {{
  in_home "$1"
  copy=$path/$2 build=$3
  error=$(mkdir -p "$path" 2>&1) || {{ fail "${{error##*: }}"; return; }}
  is_private "$path" || {{ fail "not a directory of this user with mode 0700"; return; }}
  error=$( (: >>"$copy.lock" && chmod 700 "$copy.lock") 2>&1) ||
    {{ fail "${{error##*: }}"; return; }}
  [ -x "$copy.lock" ] || {{ fail "programs cannot run there (noexec)"; return; }}
  exec 5<>"$copy.lock"
  flock -xn 5 2>/dev/null && rm -f "$copy"/part.*
  flock -s 5 2>/dev/null
  error=$(mkdir -p "$copy" 2>&1) || {{ fail "${{error##*: }}"; return; }}
  reply
}}
discard() {{ exec 5>&-; remove_unused "$copy"; reply; }}

hash_of() {{ set -- $($low sha256sum 2>/dev/null <"$1"); echo "$1"; }}

# Reply with the file's hash, and whether it is unpacked. The archive in an unpacked file is not
# read, so it is hashed again only if the file has changed.
examine() {{
  hash= unpacked=
  [ -d "$copy/unpacked/$build" ] && unpacked=unpacked
  if [ -f "$copy/bkctl" ] && [ -x "$copy/bkctl" ]; then
    state=$(stat -L -c '%i %s %z' "$copy/bkctl")
    if ! {{ [ -n "$unpacked" ] && read -r hash known <"$copy/checked" &&
        [ "$known" = "${{state:-unknown}}" ]; }} 2>/dev/null; then
      hash=$(hash_of "$copy/bkctl")
      (echo "$hash $state" >"$copy/checked") 2>/dev/null
    fi
  fi
  reply "$hash|$unpacked"
}}

# DATA_DIR...: reply with the file system's block size, free and total blocks and type, and whether
# one of the directories is on it.
space() {{
  device=$(stat -L -c %d "$copy") shared=
  for path do [ "$(stat -L -c %d "$path" 2>/dev/null)" = "$device" ] && shared=shared; done
  reply "$(stat -f -c '%S|%a|%b|%T' "$copy")|$shared"
}}

# SIZE HASH: read the file from standard input. All of it is read even if it cannot be written.
receive() {{
  rm -f "$copy/checked"
  part=$(mktemp "$copy/part.XXXXXX" 2>/dev/null) || part=$copy/part.$$
  error=$(head -c "$1" | {{ $low cat >"$part" || cat >/dev/null; }} 2>&1)
  if [ -n "$error" ]; then
    error=${{error##*: }}
  elif [ "$(hash_of "$part")" != "$2" ]; then
    error="the copy has a wrong SHA-256"
  elif [ -x "$copy/bkctl" ] && [ "$(hash_of "$copy/bkctl")" = "$2" ]; then
    # Another run was faster. On NFS, replacing the file would break another host's reading of it.
    rm -f "$part"
    reply
    return
  elif error=$( (chmod 700 "$part" && mv -f "$part" "$copy/bkctl") 2>&1); then
    reply
    return
  fi
  rm -f "$part"
  fail "$error"
}}

# The file checks what it has unpacked before, and unpacks itself again if necessary.
unpack() {{
  export {UNPACK_DIR_VARIABLE}="$copy/unpacked"
  error=$($low "$copy/bkctl" --version 2>&1 >/dev/null </dev/null) ||
    {{ fail "${{error#[Ee]rror: }}"; return; }}
  reply
}}
start_copy() {{ exec "$copy/bkctl" {COMMAND} "$@"; }}
"""
