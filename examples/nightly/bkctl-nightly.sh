#!/bin/sh
# Run `bkctl-nightly.sh` every night and `bkctl-nightly.sh verify` weekly, from cron, systemd or Kubernetes.
#
# Set the store, the Region map and the storage in bkctl.toml (BKCTL_CONFIG) or in BKCTL_… variables.
# The exit code is that of the first command that failed; 6 means that the repository is locked.
set -eu

export BKCTL_CONFIG="${BKCTL_CONFIG:-/etc/bkctl/bkctl.toml}"
export BKCTL_LOG_FORMAT="${BKCTL_LOG_FORMAT:-json}"

case "${1:-backup}" in
backup)
    # A failed run is not resumed; `prune` removes its files later.
    # The backup ends five minutes ago, because transactions in progress can commit in the past.
    # If `pd` is set, the cluster resolves the locks of dead clients. bkctl waits for other locks.
    bkctl backup --incremental --full-every 7d --end-ts -5m --resolve-locks --wait-locks 10m
    # Backups of other stores may still be running in this repository.
    bkctl prune --keep-daily 7 --keep-weekly 5 --wait-lock 1h
    ;;
verify)
    bkctl verify --level deep
    ;;
*)
    echo "usage: $0 [backup|verify]" >&2
    exit 2
    ;;
esac
