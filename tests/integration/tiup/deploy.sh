#!/bin/bash
# Deploy a cluster with the real TiUP on the hosts of hosts.sh, from a mirror in a local directory.
#   deploy.sh NAME PD_HOST "TIKV_HOSTS" [more global settings]    deploy.sh prod 2 "2 3 4" "enable_tls: true"
# $PROGRAMS has tiup, tiup-cluster, pd-server, tikv-server and tidb-server; the packages only link to them.
# $VERSION is their version, such as v8.5.0.
set -eu
version=${VERSION:?}
dba() { "${0%/*}/hosts.sh" dba "$1"; }
dba "bash -es $version" <<'END'
[ ! -e mirror ] || exit 0
sudo ln -sf /opt/programs/tiup /usr/local/bin/tiup; mkdir -p .tiup/bin packages
export TIUP_MIRRORS=~/mirror TIUP_TELEMETRY_STATUS=disable
tiup telemetry disable || true  # Newer releases have no telemetry.
tiup mirror init ~/mirror; tiup mirror set ~/mirror; tiup mirror genkey; tiup mirror grant lab
cd packages
publish() { tar czf "$1.tgz" "$3"; tiup mirror publish "$1" "$2" "$1.tgz" "$3" --desc "$1"; }
printf '#!/bin/sh\nexec /opt/programs/tiup-cluster "$@"\n' >tiup-cluster; chmod +x tiup-cluster
publish cluster v1.0.0 tiup-cluster
for c in pd tikv tidb; do ln -s "/opt/programs/$c-server" .; publish $c "$1" $c-server; done
END
dba "cat >$1.yaml" <<END
global: {user: tidb, deploy_dir: /tidb-deploy/$1, data_dir: /tidb-data/$1, ${4:-}}
server_configs:
  tidb: {enable-telemetry: false}
  pd: {dashboard.enable-telemetry: false, lease: 30}
  tikv: {storage.reserve-space: 0MB, storage.reserve-raft-space: 0MB, storage.block-cache.capacity: 64MB,
         raftstore.capacity: 20GB, rocksdb.max-open-files: 1024, raftdb.max-open-files: 512}
pd_servers: [{host: 10.0.0.$2, ignore_exporter: true}]
tidb_servers: [{host: 10.0.0.$2, ignore_exporter: true}]
tikv_servers:
$(for k in $3; do echo "  - {host: 10.0.0.$k, ignore_exporter: true}"; done)
END
dba "tiup cluster deploy $1 $version $1.yaml -u root -i root.key -y"
