#!/usr/bin/env bash
# From a fresh clone to a running, checked cluster of three nodes: sets up, imports the sources of Python's standard
# library, kills nodes while it writes at each level, and compares what is served with the odds.
#
#   ./cluster/quickstart.sh [--dir DIR]      default: ./kv-quickstart
#
# Exit status 0 only if nothing was lost and every prediction held. The cluster is left running; the last lines say how
# to use and stop it.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/setup.sh"
exit_on_help ${1+"$@"}
setup_venv extras
exec "$KV_VENV/bin/python" -m kvcli.quickstart ${1+"$@"}
