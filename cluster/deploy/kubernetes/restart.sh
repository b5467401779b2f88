#!/bin/sh
# Restarts each pod of statefulset.yml once, so that it gets the present template. Acts in the namespace of your kubectl
# context, and can be interrupted and repeated.
#
# It evicts the pods, because only an eviction respects the disruption budget: while one pod is not ready, the API server
# refuses to stop any other.
set -eu

# Without the budget every eviction would be allowed, so this must fail if it is missing.
namespace=$(kubectl get poddisruptionbudget/kvstore -o 'jsonpath={.metadata.namespace}')

# Until the controller has seen the change, it creates pods from the old template.
generation=$(kubectl get statefulset/kvstore -o 'jsonpath={.metadata.generation}')
kubectl wait statefulset/kvstore --for="jsonpath={.status.observedGeneration}=$generation" --timeout=5m >/dev/null

evict() {
    printf '{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "%s"}}' "$1" |
        kubectl create --raw "/api/v1/namespaces/$namespace/pods/$1/eviction" -f -
}

pending=$(kubectl get pods -l app=kvstore -o 'jsonpath={.items[*].metadata.name}')
while [ -n "$pending" ]; do
    # Try them all: a pod that is not ready may need the new template to recover, and the others wait for it.
    refused=
    for pod in $pending; do
        if response=$(evict "$pod" 2>&1); then
            echo "restarting $pod"
        elif echo "$response" | grep -q 'disruption budget'; then
            refused="$refused $pod"
        else
            echo "$response" >&2
            exit 1
        fi
    done
    pending=$refused
    if [ -n "$pending" ]; then
        echo "waiting until all pods are ready; still to restart:$pending"
        sleep 5
    fi
done

kubectl wait poddisruptionbudget/kvstore --for='jsonpath={.status.disruptionsAllowed}=1' --timeout=30m >/dev/null
echo "all pods are restarted and ready"
