#!/bin/sh
# For cron: run `bkctl-part.sh` every night on each store's host, and `bkctl-part.sh seal` on at least one.
#
# Set the store and storage in the file that BKCTL_CONFIG names, or in BKCTL_* variables.
# The exit code is that of bkctl. `seal` exits with 2 if another host has already sealed the backup.
set -eu

export BKCTL_CONFIG="${BKCTL_CONFIG:-/etc/bkctl/bkctl.toml}"
export BKCTL_LOG_FORMAT="${BKCTL_LOG_FORMAT:-json}"

# These values are equal on all hosts that start within the same hour.
end="$(date -u +%Y-%m-%dT%H:00:00Z)"
name="fleet-$(date -u +%Y%m%d)"

case "${1:-part}" in
part)
    bkctl backup --part --region-map store --name "$name" --end-ts "$end" \
        --incremental --full-every 7d --wait 30m --resolve-locks --wait-locks 10m
    ;;
seal)
    bkctl seal "$name"
    ;;
*)
    echo "usage: $0 [part|seal]" >&2
    exit 2
    ;;
esac
