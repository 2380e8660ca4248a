#!/bin/sh
# Run `bkctl-part.sh` every night on each store's host, and then `bkctl-part.sh seal` on at least one.
#
# Set the store and the storage in bkctl.toml (BKCTL_CONFIG) or in BKCTL_… variables.
# The exit code is that of the command. seal exits with 2 if another host has finalized the backup.
set -eu

export BKCTL_CONFIG="${BKCTL_CONFIG:-/etc/bkctl/bkctl.toml}"
export BKCTL_LOG_FORMAT="${BKCTL_LOG_FORMAT:-json}"

# These values are the same on all hosts that start within the same hour.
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
