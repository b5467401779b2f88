#!/usr/bin/env bash
# Everything that must hold before a change goes in: style, types, layers, then the tests from quick to slow.
#
#   ./tests/run.sh            without the tests marked `long`
#   ./tests/run.sh --long     all of them, the measurements and the fuzzing: two hours or more on two cores
#
# Needs git, Python 3.11+ with venv, nothing else; makes .venv and installs the locked versions if they are not there.
# Fails with the first stage that does; --long runs the other stages first. Temporary files are kept only after a failure.
set -uo pipefail

usage() { sed -n '2,8s/^# \{0,1\}//p' "$0"; }

long=no
for argument in "$@"; do
    case $argument in
        --long) long=yes ;;
        -h | --help) usage && exit 0 ;;
        *) usage >&2 && exit 2 ;;
    esac
done

. "$(dirname "${BASH_SOURCE[0]}")/../cluster/setup.sh"
cd "$KV_ROOT" || exit 1

scratch=$(mktemp -d)
chmod 711 "$scratch" # PostgreSQL runs as a user of its own, in a folder below
export TMPDIR=$scratch
# As people have it: what a terminal or a build machine sets must decide nothing.
unset PYTHONPATH PYTHONUNBUFFERED
# Hundreds of processes are started: what one has compiled, the others need not.
unset PYTHONDONTWRITEBYTECODE
stages=() seconds=() failed=0
declare -A beside=()

finish() {
    local status=$1 i total=
    trap - EXIT
    for i in "${beside[@]}"; do kill -- "-$i" 2>/dev/null; done
    # The closing lines of all pytest runs, added up into one of the same form.
    [ -z "$(ls "$scratch"/*.pytest 2>/dev/null)" ] ||
        total=$(tail -qn 1 "$scratch"/*.pytest | "$KV_VENV/bin/python" "$KV_ROOT/tests/tools/add_closings.py")
    echo
    for i in "${!stages[@]}"; do
        printf '%5d s  %s\n' "${seconds[$i]}" "${stages[$i]}"
    done
    printf '%5d s  in all\n' "$SECONDS"
    if [ "$status" -eq 0 ] || rmdir "$scratch" 2>/dev/null; then
        rm -rf "$scratch"
    else
        echo "Failed. Temporary files are kept in $scratch"
    fi
    [ -z "$total" ] || echo "$total"
    exit "$status"
}
trap 'finish $?' EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

stage() {
    local name=$1 started=$SECONDS status=0
    shift
    printf '\n== %s\n' "$name"
    "$@" || status=$?
    stages+=("$name$([ "$status" -eq 0 ] || echo ": FAILED")")
    seconds+=($((SECONDS - started)))
    [ "$status" -eq 0 ] || failed=$status
    [ "$failed" -eq 0 ] || [ "$long" = yes ] || exit "$failed"
    return "$status"
}

# What needs no clock takes the time that others leave: `beside CMD...`, then a stage, then `joined CMD` as a stage.
beside() {
    set -m # a group of its own, to end all of it
    (renice -n 10 -p "$BASHPID" >/dev/null; "$@") </dev/null >"$scratch/beside-${1##*/}" 2>&1 &
    beside[${1##*/}]=$!
    set +m
}
joined() {
    local status=0
    wait "${beside[$1]}" || status=$?
    unset "beside[$1]"
    cat "$scratch/beside-$1"
    return "$status"
}

# Folders of one tier, without those that do not exist; a tier without a single test is a failure of pytest's (status 5).
# All are in tests/, but for the regressions, which belong to the harness. Two processes share the tests, three those that
# wait for sockets or clusters part of their time; but for those that use both cores by themselves: the tier `campaigns`.
tier() {
    local name=$1 folders=() folder path wanted="not both_cores" processes=(-n 2 --dist worksteal)
    case $name in
        campaigns) set -- sim && wanted="both_cores" processes=(-n 0) ;;
        integration) processes=(-n 3 --dist worksteal) ;;
        browser) processes=(-n 0) ;; # they share one browser and one cluster
    esac
    for folder in "$@"; do
        path=tests/$folder
        [ "$folder" != regressions ] || path=jepsen-like/regressions
        [ ! -d "$path" ] || folders+=("$path")
    done
    [ "$long" = yes ] || wanted="$wanted and not long"
    "$KV_VENV/bin/python" -m pytest --basetemp="$scratch/pytest-$name" --durations=15 --durations-min=1 \
        "${processes[@]}" -m "$wanted" "${folders[@]}" 2>&1 | tee "$scratch/$name.pytest"
}

# Over an hour of CPU time, taken from what the other stages leave idle.
campaigns() {
    renice -n 19 -p "$BASHPID" >/dev/null
    tier campaigns
}

# A process that still names our scratch folder, or works in it, was started by a test and not stopped.
nothing_left_behind() {
    local process line left=0
    for process in /proc/[0-9]*; do
        [ "${process#/proc/}" != "$$" ] || continue
        line=$(tr '\0' ' ' 2>/dev/null <"$process/cmdline") || continue
        case "$line $(readlink "$process/cwd" 2>/dev/null)" in
            *"$scratch"*) echo "left behind: ${process#/proc/} $line" && left=1 ;;
        esac
    done
    return "$left"
}

# Known vulnerabilities of the locked versions. What could not be audited is told as skipped, and is no failure of ours.
audited="locked versions audited"
audit() {
    local status=0
    "$KV_VENV/bin/python" -m tests.tools.lock_audit || status=$?
    [ "$status" -ne 3 ] || { audited="locked versions: SKIPPED, at least in part (see above)" && return 0; }
    return "$status"
}

# Status 3: there is no newer Python, and none could be installed.
newest="newest Python"
newest_python() {
    local status=0
    joined newest_python.sh || status=$?
    [ "$status" -ne 3 ] || { newest="newest Python: SKIPPED (see above)" && return 0; }
    return "$status"
}

# Damaged frames, requests and commands against a live cluster; what happened stays in the folder if it fails.
fuzz() {
    "$KV_VENV/bin/python" -m tests.fuzz --out "$scratch/fuzz" >/dev/null || return
    "$KV_VENV/bin/python" -m tests.fuzz --out "$scratch/fuzz-tls" --tls --frames 20000 --requests 5000 \
        --api-requests 0 --commands 5000 --calls 100000 >/dev/null || return
    rm -rf "$scratch/fuzz" "$scratch/fuzz-tls"
}

stage "set-up" setup_venv dev
[ "$failed" -eq 0 ] || exit "$failed"
beside tests/newest_python.sh # it downloads, so it starts while the authorities are still trusted
# No test asks a public authority for anything, and to load all of them takes a tenth of each process's start.
export SSL_CERT_FILE=/nonexistent SSL_CERT_DIR=/nonexistent
stage "ruff check" "$KV_VENV/bin/ruff" check .
stage "ruff format" "$KV_VENV/bin/ruff" format --check .
stage "import layers" "$KV_VENV/bin/lint-imports"
beside "$KV_VENV/bin/mypy"
[ "$long" = no ] || beside campaigns
stage "tests: unit, property" tier unit property golden docs
stage "mypy --strict" joined mypy
stage "$newest" newest_python && stages[-1]=$newest
beside tier sim
stage "tests: integration, e2e" tier integration e2e regressions
stage "tests: browser" tier browser
stage "tests: simulation" joined tier
[ "$long" = no ] || [ ! -d tests/bench ] || [ -z "$(find tests/bench -name 'test_*.py')" ] || stage "tests: bench" tier bench
[ "$long" = no ] || stage "fuzzing" fuzz
[ "$long" = no ] || { stage "audit of locked versions" audit && stages[-1]=$audited; }
[ "$long" = no ] || stage "tests: simulated campaigns" joined campaigns
stage "nothing left behind" nothing_left_behind
exit "$failed"
