#!/usr/bin/env bash
# Installs the Debian packages that only some measurements and tests need: wrk (load generator), etcd-server (the store
# that the speed is compared with), chromium (looks at the web page and the harness's reports), nftables (loses packets),
# redis-tools (redis-cli and redis-benchmark, for the Redis protocol), prometheus (promtool and a Prometheus, for the alert
# rules), haproxy (takes requests for services that are deployed), zsh and fish (completion of the command line in them),
# etcd-client and nghttp2-client (clients of etcd's API), redis-server (the reference that replies are compared with),
# spin and gcc (check the formal models), btrfs-progs (the attributes of journal files), nginx-light (a proxy for the store).
# openssh-server and sudo are for the test hosts of `kv cluster apply`.
# Without root or apt it says so and ends well: what needs them is then reported as skipped.
# If npm is there, axe-core is put beside the browser tests, too: the version and checksum of
# tests/browser/package-lock.json, for these tests alone.
#
# With --peers also what the comparisons with etcd need: strace, and Go with gRPC for their load generator.
#
# With --discovery DIR nothing but what finds services in DNS, Prometheus' and Consul's ways: HAProxy, nginx, vmagent, dig;
# py-consul in an environment in DIR, and Traefik beside it if there is a conda, mamba or micromamba that can fetch it.
#
# With --events DIR nothing but what speaks of events: redis-server; FastStream and cloudevents in an environment in DIR.
#
# With --jobs DIR nothing but job queue libraries, in an environment in DIR: Celery, RQ, arq, taskiq, huey and dramatiq;
# limits, django-redis and Channels; and BullMQ and ioredis if npm is there.
#
# With --sentinel-clients DIR nothing but go-redis, node-redis, Jedis and Sidekiq with Go and Ruby, in DIR: about 1 GB.
#
# With --etcd-clients DIR nothing but etcd and programs that keep their state in it: PostgreSQL, and in environments of their
# own in DIR Patroni, Traefik and three Python libraries. The environments are made with Debian's Python: PostgreSQL has a
# user of its own, who must be able to read it. If npm is there, also etcd3 for Node.js.
#
# With --etcd-go-client DIR nothing but Go and etcd's client for it, which are linked into DIR.
#
# With --openapi-generators DIR nothing but openapi-python-client, openapi-generator (with Java) and TypeScript, in DIR.
#
# With --references only Redis and etcd with their command-line clients, which the default tests compare with.
#
# With --project-tools DIR nothing but Poetry and Pipenv, in an environment in DIR.
#
# With --kubernetes DIR nothing but Kubernetes' control plane and kubectl, from conda-forge by micromamba, in DIR.
#
# With --image DIR nothing but buildah, and in DIR a root file system of Debian 13, made by mmdebstrap, with Python from
# conda-forge by micromamba.
set -euo pipefail

install() {
    if ! command -v apt-get >/dev/null 2>&1; then
        echo "Skipped: $* not installed, because this system has no apt-get."
    elif [ "$(id -u)" -ne 0 ]; then
        echo "Skipped: $* not installed, because that needs root. The command:"
        echo "    sudo apt-get install -y --no-install-recommends $*"
    else
        apt-get update -qq || echo "The package lists could not be refreshed; trying with those at hand."
        DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends "$@"
        return
    fi
    return 1
}

missing_references=()
command -v redis-server >/dev/null 2>&1 || missing_references+=(redis-server)
command -v redis-cli >/dev/null 2>&1 || missing_references+=(redis-tools)
command -v etcd >/dev/null 2>&1 || missing_references+=(etcd-server)
command -v etcdctl >/dev/null 2>&1 || missing_references+=(etcd-client)

if [ "${1:-}" = --references ]; then
    if [ ${#missing_references[@]} -gt 0 ] && install "${missing_references[@]}"; then
        echo "Debian enables the servers that it installs. The tests start their own, so you can stop them:"
        echo "    systemctl disable --now redis-server etcd"
    fi
    exit 0
fi

if [ "${1:-}" = --project-tools ]; then
    . "$(dirname "${BASH_SOURCE[0]}")/setup.sh"
    "$(find_python)" -m venv "$2"
    "$2/bin/pip" install -q --no-compile poetry pipenv
    exit
fi

if [ "${1:-}" = --etcd-clients ]; then
    missing=()
    compgen -G "/usr/lib/postgresql/*/bin/postgres" >/dev/null || missing+=(postgresql postgresql-client python3-venv)
    command -v etcd >/dev/null 2>&1 || missing+=(etcd-server)
    command -v etcdctl >/dev/null 2>&1 || missing+=(etcd-client)
    [ ${#missing[@]} -eq 0 ] || install "${missing[@]}" || exit 0
    for packages in "patroni[etcd3] psycopg2-binary aetcd etcd3gw" etcetra; do
        folder=$2/${packages%%[[ ]*}
        /usr/bin/python3 -m venv "$folder"
        # shellcheck disable=SC2086  # they are several
        "$folder/bin/pip" install -q $packages
    done
    ! command -v npm >/dev/null 2>&1 || npm install --prefix "$2" --ignore-scripts --no-audit --no-fund etcd3
    if command -v micromamba >/dev/null 2>&1; then
        micromamba create -y -q -p "$2/traefik" -c conda-forge traefik
    fi
    touch "$2/installed"
    exit
fi

if [ "${1:-}" = --etcd-go-client ]; then
    [ -x /usr/bin/go ] && [ -d /usr/share/gocode/src/go.etcd.io/etcd ] || install golang-go golang-etcd-server-dev || exit 0
    mkdir -p "$2"
    ln -sf /usr/share/gocode /usr/bin/go "$2"
    exit
fi

if [ "${1:-}" = --openapi-generators ]; then
    command -v java >/dev/null 2>&1 || install default-jre-headless || exit 0
    command -v npm >/dev/null 2>&1 || install npm || exit 0
    . "$(dirname "${BASH_SOURCE[0]}")/setup.sh"
    "$(find_python)" -m venv "$2"
    "$2/bin/pip" install -q --no-compile openapi-python-client==0.29.1 openapi-generator-cli==7.29.0 urllib3 python-dateutil
    npm install --prefix "$2" --ignore-scripts --no-audit --no-fund typescript@7
    exit
fi

if [ "${1:-}" = --kubernetes ]; then
    if ! command -v micromamba >/dev/null 2>&1; then
        echo "Skipped: Kubernetes not installed, because that needs micromamba."
    elif ! micromamba create -y -q -p "$2" -c conda-forge --override-channels kubernetes-server=1.34 kubernetes-client=1.34; then
        echo "Skipped: Kubernetes could not be fetched."
    fi
    exit
fi

if [ "${1:-}" = --image ]; then
    { command -v buildah && command -v mmdebstrap; } >/dev/null || install buildah mmdebstrap || exit 0
    if ! command -v micromamba >/dev/null 2>&1; then
        echo "Skipped: the image's Python needs micromamba."
        exit 0
    fi
    mkdir -p "$2"
    micromamba create -y -q -p "$2/python" --relocate-prefix /usr/local -c conda-forge --override-channels python=3.14
    mmdebstrap --quiet --variant=essential --include=passwd trixie "$2/partial.tar"
    tar --append --file "$2/partial.tar" --directory "$2/python" --transform 's|^\.|./usr/local|S' .
    mv "$2/partial.tar" "$2/debian.tar"
    exit
fi

if [ "${1:-}" = --jobs ]; then
    . "$(dirname "${BASH_SOURCE[0]}")/setup.sh"
    "$(find_python)" -m venv "$2" && "$2/bin/pip" install -q celery rq taskiq taskiq-redis huey dramatiq limits hiredis \
        django django-redis channels-redis
    ! command -v npm >/dev/null 2>&1 || npm install --prefix "$2" --ignore-scripts --no-audit --no-fund bullmq ioredis
    "$2/bin/pip" install -q --no-deps arq  # it asks for an older redis-py than taskiq, and works with the newer one
    exit
fi

if [ "${1:-}" = --sentinel-clients ]; then
    exec "$(dirname "${BASH_SOURCE[0]}")/../tests/support/programs/sentinel_apps/install.sh" "$2"
fi

if [ "${1:-}" = --events ]; then
    command -v redis-server >/dev/null 2>&1 || install redis-server || true
    . "$(dirname "${BASH_SOURCE[0]}")/setup.sh"
    "$(find_python)" -m venv "$2" && "$2/bin/pip" install -q 'faststream[redis]' cloudevents
    exit
fi

if [ "${1:-}" = --discovery ]; then
    missing=()
    PATH=$PATH:/usr/sbin
    command -v haproxy >/dev/null 2>&1 || missing+=(haproxy)
    command -v nginx >/dev/null 2>&1 || missing+=(nginx-light)
    command -v vmagent >/dev/null 2>&1 || missing+=(victoria-metrics)
    command -v prometheus >/dev/null 2>&1 || missing+=(prometheus)
    command -v dig >/dev/null 2>&1 || missing+=(bind9-dnsutils)
    [ ${#missing[@]} -eq 0 ] || install "${missing[@]}" || true
    for conda in micromamba mamba conda; do
        command -v "$conda" >/dev/null 2>&1 || continue
        "$conda" create -y -q -p "$2" -c conda-forge --override-channels traefik || echo "Skipped: traefik could not be fetched."
        break
    done
    . "$(dirname "${BASH_SOURCE[0]}")/setup.sh"
    "$(find_python)" -m venv "$2" && "$2/bin/pip" install -q py-consul || echo "Skipped: py-consul could not be fetched."
    exit
fi

missing=(${missing_references[@]+"${missing_references[@]}"})
command -v wrk >/dev/null 2>&1 || missing+=(wrk)
command -v chromium >/dev/null 2>&1 || missing+=(chromium)
command -v nft >/dev/null 2>&1 || missing+=(nftables)
command -v promtool >/dev/null 2>&1 || missing+=(prometheus)
[ -x /usr/sbin/haproxy ] || command -v haproxy >/dev/null 2>&1 || missing+=(haproxy)
[ -x /usr/sbin/nginx ] || command -v nginx >/dev/null 2>&1 || missing+=(nginx-light)
[ -x /sbin/mkfs.btrfs ] || command -v mkfs.btrfs >/dev/null 2>&1 || missing+=(btrfs-progs)
command -v zsh >/dev/null 2>&1 || missing+=(zsh)
command -v fish >/dev/null 2>&1 || missing+=(fish)
command -v nghttp >/dev/null 2>&1 || missing+=(nghttp2-client)
[ -x /usr/sbin/sshd ] || missing+=(openssh-server)
command -v sudo >/dev/null 2>&1 || missing+=(sudo)
command -v spin >/dev/null 2>&1 || missing+=(spin)
command -v gcc >/dev/null 2>&1 || missing+=(gcc libc6-dev)

if [ "${1:-}" = --peers ]; then
    for package in strace golang-go golang-google-grpc-dev; do
        dpkg-query -W -f '${Status}' "$package" 2>/dev/null | grep -q "ok installed" || missing+=("$package")
    done
fi

if [ ${#missing[@]} -eq 0 ]; then
    echo "wrk, etcd, chromium, nft, Redis, prometheus, haproxy, zsh, fish, etcdctl, nghttp and spin are here already."
elif install "${missing[@]}"; then
    if [[ " ${missing[*]} " == *" openssh-server "* ]]; then
        echo "Debian enables the SSH server that was just installed. The tests start their own, so you can stop it:"
        echo "    systemctl disable --now ssh"
    fi
    # Measurements start their own, on free ports; what Debian starts as a service only takes time from them.
    for service in etcd:2379 redis-server:6379 prometheus:9090 nginx:80; do
        if (exec 3<>"/dev/tcp/127.0.0.1/${service#*:}") 2>/dev/null; then
            echo "Something listens on port ${service#*:}: perhaps the service that came with ${service%:*}. To stop it:"
            echo "    systemctl disable --now ${service%:*}"
        fi
    done
fi

browser=$(dirname "${BASH_SOURCE[0]}")/../tests/browser
if [ -f "$browser/node_modules/axe-core/axe.min.js" ]; then
    echo "axe-core is here already."
elif ! command -v npm >/dev/null 2>&1; then
    echo "Skipped: axe-core, which looks for what keeps people from using the web page, needs npm (apt-get install npm)."
elif ! npm ci --prefix "$browser" --ignore-scripts --no-audit --no-fund; then
    echo "Skipped: axe-core could not be fetched."
fi
