#!/usr/bin/env bash
# Starts a cluster, or starts again what is not running of it: `kv cluster up`.
# Options are passed on; once kv is set up, --help shows them.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/setup.sh"
[ -x "$KV_VENV/bin/kv" ] || exit_on_help ${1+"$@"}
setup_venv run

# After the quick start, only options that describe a new cluster start a second one.
if [[ ! " $*" =~ \ --(nodes|proxy|redis|etcd|tls) && -e kv-quickstart/cluster.json && ! -e kv-cluster/cluster.json ]]; then
    export KV_CLUSTER_DIR=${KV_CLUSTER_DIR:-kv-quickstart}
fi
run_kv_cluster up ${1+"$@"}
