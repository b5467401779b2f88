#!/usr/bin/env bash
# Kills the node that leads, with SIGKILL: `kv cluster kill leader`. Options are passed on; --help shows them.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/setup.sh"
setup_venv run
run_kv_cluster kill leader ${1+"$@"}
