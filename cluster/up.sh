#!/usr/bin/env bash
# Starts a cluster, or starts again what is not running of it: `kv cluster up`. Options are passed on; --help shows them.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/setup.sh"
setup_venv run
[ $# -gt 0 ] || find_cluster # options describe a new cluster
exec "$KV_VENV/bin/kv" cluster up ${1+"$@"}
