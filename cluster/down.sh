#!/usr/bin/env bash
# Stops a cluster; --purge deletes its data too: `kv cluster down`.
# Options are passed on; once kv is set up, --help shows them.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/setup.sh"
[ -x "$KV_VENV/bin/kv" ] || exit_on_help ${1+"$@"}
setup_venv run
run_kv_cluster down ${1+"$@"}
