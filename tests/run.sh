#!/usr/bin/env bash
# Sets up .venv if needed, then runs the checks and tests in stages. `./tests/run.sh --help` shows how to choose them.
# Needs git and Python 3 with venv, nothing else: if Python 3.14 is missing, it is downloaded.
set -uo pipefail

# The tests' processes share the modules that they compile, so the set-up need not compile every installed one.
unset PYTHONDONTWRITEBYTECODE
ulimit -Sc 0 # a hung stage is aborted, and should leave no core files

. "$(dirname "${BASH_SOURCE[0]}")/../cluster/setup.sh"
cd "$KV_ROOT" && setup_venv dev || exit 1
exec "$KV_VENV/bin/python" -m tests.runner "$@"
