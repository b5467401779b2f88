#!/usr/bin/env bash
# Shows the nodes of a cluster: `kv cluster status`.
# Options are passed on; once kv is set up, --help shows them.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/setup.sh"
[ -x "$KV_VENV/bin/kv" ] || exit_on_help ${1+"$@"}
setup_venv run
run_kv_cluster status ${1+"$@"}
