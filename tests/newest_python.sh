#!/usr/bin/env bash
# Imports every module and runs a quick part of the unit tests on the newest supported Python.
#
# It uses an interpreter on the PATH, or installs one from conda-forge if micromamba is present. The environment is kept
# in .venv/newest-python. Exit status: 0 passed, 1 failed, 3 skipped (no such Python, or it could not be installed).
set -uo pipefail

. "$(dirname "${BASH_SOURCE[0]}")/../cluster/setup.sh"
cd "$KV_ROOT" || exit 1

INSTALL_S_MAX=120
# They run at low priority, so none of them may depend on real time.
QUICK=(tests/unit/{client/test_client_{arguments,authorizing,balancing,data,discovery,retry,watch},util/test_cloudevents,server/test_config,state/test_streams,net/test_wire}.py)

home=$KV_VENV/newest-python
python=$home/venv/bin/python
mapfile -t versions < <(sed -n 's/.*"Programming Language :: Python :: \(3\.[0-9]*\)".*/\1/p' pyproject.toml | sort -rV)

skip() { echo "Skipped: $*" && exit 3; }

# Prints the interpreter of one version. Only the newest is worth a download.
interpreter() {
    if is_new_enough "python$1"; then
        command -v "python$1"
    elif [ "$1" = "${versions[0]}" ] && command -v micromamba >/dev/null 2>&1; then
        timeout "$INSTALL_S_MAX" micromamba create -y -q -r "$home/mamba" -p "$home/conda" -c conda-forge "python=$1" >&2 &&
            echo "$home/conda/bin/python$1"
    else
        return 1
    fi
}

install() {
    local version base own
    own=$("$KV_VENV/bin/python" -c 'import sys; print("%d.%d" % sys.version_info[:2])')
    rm -rf "$home"
    for version in "${versions[@]}"; do
        if [ "$version" = "$own" ]; then
            [ "$own" = "${versions[0]}" ] || skip "no Python newer than $own was found or could be installed."
            python=$KV_VENV/bin/python
            return
        fi
        base=$(interpreter "$version") || continue
        export UV_SYSTEM_CERTS=1
        "$KV_VENV/bin/uv" venv -q --python "$base" "$home/venv" &&
            timeout "$INSTALL_S_MAX" "$KV_VENV/bin/uv" pip install -q --python "$python" --require-hashes -r requirements-dev.lock ||
            skip "the locked versions could not be installed for Python $version."
        [ "$version" != "${versions[0]}" ] || echo "$stamp" >"$home/stamp"
        return
    done
    skip "no supported Python was found or could be installed."
}

stamp=$({ echo "$KV_ROOT ${versions[0]}" && cat requirements-dev.lock; } | cksum)
[ "$stamp" = "$(cat "$home/stamp" 2>/dev/null)" ] && is_new_enough "$python" || install

"$python" --version
export PYTHONPATH=.:cli:cluster:jepsen-like
"$python" -m tests.tools.import_all && "$python" -m pytest -q -p no:cacheprovider -m "not long" "${QUICK[@]}" || exit 1
