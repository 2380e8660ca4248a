#!/bin/sh
# bkctl as a single file
# version=@VERSION@
# machine=@MACHINE@
# glibc=@GLIBC@
# unpacked_size=@SIZE@
# build=@BUILD@
#
# This script unpacks the archive that follows it, once, and starts bkctl from there.
# Its variables have a prefix, because an assignment would change an exported variable of that name.

bkctl_fail() {
  printf 'bkctl: %s\n' "$1" >&2
  exit 2
}

# Call the function $1 with each directory in which to unpack, until it succeeds.
bkctl_try_directories() {
  case ${BKCTL_UNPACK_DIR-} in
    /*) "$1" "$BKCTL_UNPACK_DIR"; return ;;
    ?*) "$1" "$PWD/$BKCTL_UNPACK_DIR"; return ;;
  esac
  # After sudo, these variables can name the directories of another user.
  if [ -O "${XDG_CACHE_HOME-}" ] && [ -z "${XDG_CACHE_HOME##/*}" ]; then
    "$1" "$XDG_CACHE_HOME/bkctl/unpacked" && return
  elif [ -O "${HOME-}" ] && [ -z "${HOME##/*}" ]; then
    "$1" "$HOME/.cache/bkctl/unpacked" && return
  fi
  bkctl_user=$(id -u 2>/dev/null)
  for bkctl_shared in "/var/tmp/bkctl-$bkctl_user" "/tmp/bkctl-$bkctl_user"; do
    [ ! -h "$bkctl_shared" ] && "$1" "$bkctl_shared" && return
  done
  return 1
}

# Succeed if the directory $1 has a complete copy of this build, and set bkctl_home to it.
bkctl_find() {
  bkctl_home=$1/@VERSION@-@BUILD@
  [ -O "$1" ] && [ -O "$bkctl_home" ] && [ ! -h "$bkctl_home" ] || return
  # The new modification time protects the copy from removal until Python has locked it.
  true 2>/dev/null >"$bkctl_home/lock"
  [ -x "$bkctl_home/libexec/bkctl" ] || return
  # A power failure or a cleaner of old files can damage it, so check it once per boot and hour.
  bkctl_boot='' bkctl_uptime=0 bkctl_checked=''
  { read -r bkctl_boot </proc/sys/kernel/random/boot_id; read -r bkctl_uptime </proc/uptime; } 2>/dev/null
  bkctl_now=$bkctl_boot-$((${bkctl_uptime%%.*} / 3600))
  read -r bkctl_checked 2>/dev/null <"$bkctl_home/checked"
  [ -n "$bkctl_boot" ] && [ "$bkctl_checked" = "$bkctl_now" ] && return
  bkctl_answer=$({ "$bkctl_home/libexec/bkctl" -ISB "$bkctl_home/libexec/check.py" @BUILD@; } 2>&1)
  case $bkctl_answer in *@BUILD@" is complete"*) ;; *) return 1 ;; esac
  echo "$bkctl_now" 2>/dev/null >"$bkctl_home/checked"
  return 0
}

bkctl_check_host() {
  for bkctl_tool in uname mkdir ls chmod rm tail tar gzip; do
    command -v $bkctl_tool >/dev/null ||
      bkctl_fail "cannot unpack $bkctl_file: the program $bkctl_tool is not in PATH; install it"
  done
  bkctl_host=$(uname -sm)
  [ "$bkctl_host" = "Linux @MACHINE@" ] ||
    bkctl_fail "$bkctl_file is built for Linux @MACHINE@, but this host is $bkctl_host; use the file for this host's architecture"
  # Without getconf, the first start of Python reports a C library that does not fit.
  command -v getconf >/dev/null || return 0
  bkctl_libc=$(getconf GNU_LIBC_VERSION 2>/dev/null)
  case $bkctl_libc in
    "glibc 2."*)
      bkctl_minor=${bkctl_libc#*.}
      [ "${bkctl_minor%%[!0-9]*}" -ge @GLIBC_MINOR@ ] && return ;;
    glibc*) return ;;
  esac
  bkctl_fail "$bkctl_file needs glibc @GLIBC@ or later, but this host has ${bkctl_libc:-another C library}; use a newer system or the container image"
}

# Unpack into the directory $1 in a subshell. On failure, print the reason.
bkctl_unpack() (
  exec 2>&1 </dev/null
  export LC_ALL=C
  unset TAR_OPTIONS GZIP
  umask 077
  refuse() { printf '%s\n' "$1"; exit 1; }
  output=$(mkdir -p "$1" 2>&1) || refuse "${output##*: }"
  [ -O "$1" ] || refuse "it belongs to another user"
  case $(ls -ldL "$1") in
    ?????????[tT]*) ;;
    ?????w* | ????????w*) refuse "other users can write to it" ;;
  esac
  # The lock only saves work and space: the rename in check.py makes concurrent starts safe.
  # On NFS, a directory's lock does not reach other hosts, so their partial copies must stay.
  prefix=$1/.bkctl-partial-$(uname -n)@
  if [ -r "$1" ] && exec 9<"$1" && flock -w 300 9 2>/dev/null; then
    bkctl_find "$1" && exit
    rm -rf "$prefix"*
  fi
  partial=$prefix$$
  while [ -e "$partial" ]; do partial=${partial}x; done
  trap 'rm -rf "$partial"' EXIT
  trap 'exit 1' HUP INT TERM PIPE
  output=$(mkdir "$partial" 2>&1 && { true >"$partial/lock"; } 2>&1) || refuse "${output##*: }"
  chmod 700 "$partial/lock"
  [ -x "$partial/lock" ] || refuse "its file system is mounted with noexec"
  free=$(df -Pk "$1" 2>/dev/null | { read -r _; read -r _ _ _ free _; echo "$free"; })
  if [ "$free" -lt $((@SIZE@ / 1024)) ] 2>/dev/null; then
    refuse "only $((free / 1024)) MiB are free"
  fi
  # After sudo -u, a relative path can work although the user cannot enter the directories above.
  output=$({ tail -c +@OFFSET@ <"$0" | (cd "$partial" && tar -xzmof -); } 2>&1) ||
    case $output in
      *"No space left"* | *"Wrote only"*) refuse "No space left on device" ;;
      *"quota exceeded"*) refuse "Disk quota exceeded" ;;
      *gzip:* | *"Unexpected EOF"*) exit 3 ;;
      *) refuse "$(echo "$output" | tail -n 2)" ;;
    esac
  "$partial/libexec/bkctl" -ISB "$partial/libexec/check.py" @BUILD@ "$1/@VERSION@-@BUILD@"
)

bkctl_install() {
  bkctl_reason=$(bkctl_unpack "$1")
  [ $? != 3 ] || bkctl_fail "$bkctl_file is incomplete or damaged; copy it again"
  bkctl_find "$1" && return
  bkctl_reason=$(set -f; echo ${bkctl_reason:-the unpacked files are incomplete})
  bkctl_reasons="${bkctl_reasons:+$bkctl_reasons or }$1 ($bkctl_reason)"
  return 1
}

case $0 in
  /*) bkctl_file=$0 ;;
  *) bkctl_file=$PWD/$0 ;;
esac
if ! bkctl_try_directories bkctl_find; then
  bkctl_check_host
  bkctl_reasons=''
  bkctl_try_directories bkctl_install ||
    bkctl_fail "cannot unpack bkctl in ${bkctl_reasons:-a private directory}. Set BKCTL_UNPACK_DIR to a directory of your own that allows running programs and has $((@SIZE@ / 1048576 + 1)) MiB free"
fi
exec "$bkctl_home/libexec/bkctl" -IB -X "bkctl_file=$bkctl_file" -X bkctl_build=@BUILD@ -m bkctl "$@"
exit 2
