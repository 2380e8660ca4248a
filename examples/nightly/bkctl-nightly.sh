#!/bin/sh
# For cron, systemd and Kubernetes: run `bkctl-nightly.sh` every night, with `verify` weekly, and with `verify-all` monthly.
#
# Set the store, Region map and storage in the file that BKCTL_CONFIG names, or in BKCTL_* variables.
# The exit code is that of the first command that fails; 6 means that another run has locked the repository.
# A healthy run prints nothing. To keep all messages, set log-file in the configuration.
set -eu

export BKCTL_CONFIG="${BKCTL_CONFIG:-/etc/bkctl/bkctl.toml}"
export BKCTL_LOG_FORMAT="${BKCTL_LOG_FORMAT:-json}"

code=0
run() {
    bkctl "$@" && return
    failed=$?
    [ "$code" -ne 0 ] || code=$failed
    # Do not continue after an invalid option, beside another run, or after a signal.
    case $failed in 2 | 6 | 1??) exit "$code" ;; esac
}

case "${1:-backup}" in
backup)
    # A failed run is not resumed. The next run starts again, and `prune` removes the leftover files.
    # The end is five minutes ago, because open transactions can still commit with a recent timestamp.
    # If `pd` is set, the cluster resolves the locks of crashed clients. bkctl waits for other locks.
    run backup --incremental --full-every 7d --end-ts -5m --resolve-locks --wait-locks 10m --warnings-only
    # Prune after a failure too, as its cause may be a full disk.
    # Remove this command if the credentials cannot delete backups, and prune from another machine.
    # Wait for the repository lock, because backups of other stores may still be running.
    run prune --keep-daily 7 --keep-weekly 5 --wait-others 1h --warnings-only
    run status --max-age 26h --warnings-only
    exit "$code"
    ;;
verify)
    bkctl verify --level deep --warnings-only
    ;;
verify-all)
    bkctl verify --all --warnings-only
    ;;
*)
    echo "usage: $0 [backup|verify|verify-all]" >&2
    exit 2
    ;;
esac
