#!/bin/sh
# Restarts each pod of statefulset.yml once, so that it gets the present template. Acts in the namespace of your kubectl
# context, and can be interrupted and repeated.
#
#   sh restart.sh [SECONDS]     how long to wait for each step; 600 by default
#
# It evicts the pods, because only an eviction respects the disruption budget. But the budget counts pods, not voters.
# So before each eviction it also asks the nodes, with `kubectl exec`, whether the majority can spare that pod.
set -eu

wait_s=${1:-600}

# Runs in a pod, and prints the node's "health READY VOTERS MARGIN". The margin is how many more voters may fail.
query='
import http.client, os, ssl

context = ssl.create_default_context()
context.check_hostname = False
context.verify_mode = ssl.CERT_NONE  # the request stays in the pod, and the certificate may have expired

def get_metrics():
    connection = http.client.HTTPSConnection("localhost", 8480, timeout=5, context=context)
    connection.request("GET", "/metrics")
    return connection.getresponse()

response = get_metrics()
if response.status == 401:  # metrics_private
    context.load_cert_chain(os.environ["KV_TLS_CERT"], os.environ["KV_TLS_KEY"])
    response = get_metrics()
if response.status != 200:
    raise SystemExit(f"/metrics has status {response.status}; with metrics_private, each pod needs a user of its name")

values = dict(line.rsplit(" ", 1) for line in response.read().decode().splitlines() if line.startswith("kv_"))
print("health", *(int(float(values[name])) for name in ("kv_ready", "kv_raft_voters", "kv_raft_quorum_margin")))
'

fail() {
    echo "error: $*" >&2
    exit 1
}

kubectl() {
    if command -v timeout >/dev/null; then
        timeout 60 kubectl "$@"
    else
        command kubectl --request-timeout=60s "$@"
    fi
}

stateful_set() {
    kubectl get statefulset/kvstore -o "jsonpath={$1}"
}

contains() {
    case " $1 " in *" $2 "*) return 0 ;; esac
    return 1
}

# Repeats a step until it succeeds. A step that fails sets `reason`.
wait_until() {
    deadline=$(($(date +%s) + wait_s))
    until "$1"; do
        [ "$(date +%s)" -lt "$deadline" ] || fail "gave up after $wait_s s: $reason. Not restarted:${pending:- none}"
        echo "waiting: $reason"
        sleep 5
    done
}

# Until the controller has seen a change, it creates pods from the old template.
template_is_observed() {
    reason="the StatefulSet controller has not seen the latest change"
    observed=$(stateful_set .status.observedGeneration) && [ "${observed:-0}" -ge "$generation" ]
}

# Sets `serving` to the pods whose nodes can serve, and `margin` to the lowest margin among them. Sets `unready` to the
# pods that do not serve, or that Kubernetes does not yet count as ready.
query_nodes() {
    reason="the pods cannot be listed"
    # The last column is empty unless the pod is terminating.
    columns='{.metadata.name}:{.status.phase}:{.status.conditions[?(@.type=="Ready")].status}:{.metadata.deletionTimestamp}'
    states=$(kubectl get pods -l app=kvstore -o "jsonpath={range .items[*]}$columns {end}") || return 1

    serving=
    unready=
    margin=$replicas
    for pod in $pods; do
        response=
        if contains "$states" "$pod:Running:True:" || contains "$states" "$pod:Running:False:"; then
            response=$(kubectl exec "$pod" -c kvstore -- python -c "$query" 2>&1) || true
        fi
        read -r _ node_ready voters node_margin <<END
$(echo "$response" | grep '^health ')
END

        if ! contains "$states" "$pod:Running:True:" || [ "$node_ready" = 0 ]; then
            unready="$unready $pod"
        elif [ -z "$node_ready" ]; then
            reason="$pod is ready, but cannot be queried: $(echo "$response" | tail -n 2)"
            return 1
        fi
        [ "$node_ready" = 1 ] || continue

        [ "$voters" -le "$replicas" ] || fail "the cluster has $voters voters, but the StatefulSet only $replicas pods." \
            "Correct 'replicas' in the manifest, or remove the members (docs/operations/kubernetes.md)"
        serving="$serving $pod"
        [ "$node_margin" -ge "$margin" ] || margin=$node_margin
        majority=$((voters / 2 + 1))
    done
    [ -n "$serving" ] || return 0

    # The nodes still count a pod that is terminating, or has only just stopped.
    spare=$(($(echo "$serving" | wc -w) - majority))
    [ "$spare" -ge "$margin" ] || margin=$spare
}

evict() {
    printf '{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "%s"}}' "$1" |
        kubectl create --raw "/api/v1/namespaces/$namespace/pods/$1/eviction" -f -
}

restart_one_pod() {
    query_nodes || return 1

    # Unready pods go first: they may need the new template to recover.
    for pod in $unready $pods; do
        contains "$pending" "$pod" && break
    done

    # The margin counts a node that does not serve as failed already. If none serves, there is no majority to lose.
    if contains "$serving" "$pod"; then
        [ "$replicas" -gt 2 ] || fail "the majority needs every pod. To accept an outage: kubectl delete pod $pod"
        margin=$((margin - 1))
    fi
    if [ "$margin" -lt 0 ]; then
        reason="stopping $pod would take the majority away; see 'kv doctor'. Not ready:${unready:- none}"
        return 1
    fi

    if ! response=$(evict "$pod" 2>&1); then
        case $response in *Forbidden*) fail "$response" ;; esac
        reason="$pod cannot be evicted: $response Not ready:${unready:- none}"
        return 1
    fi
    echo "restarting $pod"
    pending=$(for other in $pending; do [ "$other" = "$pod" ] || printf ' %s' "$other"; done)
}

all_are_ready() {
    query_nodes || return 1
    reason="not ready:$unready; see 'kubectl describe pod' and 'kubectl logs'"
    [ -z "$unready" ]
}

case $wait_s in *[!0-9]* | 0?*) fail "usage: sh restart.sh [SECONDS]" ;; esac

# Without the budget, a concurrent drain of a machine could stop a second pod.
namespace=$(kubectl get poddisruptionbudget/kvstore -o 'jsonpath={.metadata.namespace}') ||
    fail "cannot read the disruption budget"
generation=$(stateful_set .metadata.generation) || fail "cannot read the StatefulSet"
replicas=$(stateful_set .spec.replicas) || fail "cannot read the StatefulSet"
[ "$replicas" -gt 0 ] || fail "the StatefulSet has no pods"

pods=$(for number in $(seq 0 $((replicas - 1))); do printf ' kvstore-%s' "$number"; done)
pending=$pods

wait_until template_is_observed
while [ -n "$pending" ]; do
    wait_until restart_one_pod
done
wait_until all_are_ready
echo "all pods are restarted and ready"
