#!/bin/sh
# Gives the pods of a running installation volumes, and keeps their entries and their number:
#
#   deploy/k8s/add-volumes.sh shop cacheservice \
#     helm upgrade cacheservice deploy/helm/cacheservice --namespace shop --reuse-values --set persistence.enabled=true
#   deploy/k8s/add-volumes.sh shop cacheservice kubectl apply --namespace shop -k deploy/k8s/overlays/snapshots
#
# Kubernetes cannot add volumes to a StatefulSet. So the pods move to a temporary copy of it, the command creates the
# StatefulSet anew, and the pods move back. Each new pod is available before an old one stops, and at all times every
# pod has a controller that replaces it. If the script is interrupted or fails, run it again: it continues.
set -eu

if [ $# -lt 3 ]; then
  echo "usage: $0 NAMESPACE STATEFULSET COMMAND..., where COMMAND installs the StatefulSet with volumes" >&2
  exit 2
fi
namespace=$1 name=$2
shift 2
temporary=$(printf %.48s "$name")-tmp

kube() { kubectl --namespace "$namespace" "$@"; }
fail() { echo "$0: $*" >&2; exit 1; }

# Prints a field of a StatefulSet, or nothing if there is none of that name. Always assign the result: inside a test,
# a failure of kubectl would pass for an empty field.
field() { kube get "statefulset/$1" --ignore-not-found --output "jsonpath={$2}"; }

# Waits until a StatefulSet has exactly that many pods, all of them available. Stopping pods count until they are gone.
await() {
  while :; do
    status=$(field "$1" '.status.replicas}/{.status.availableReplicas')
    [ "$status" != "$2/$2" ] || return 0
    [ -n "$status" ] || fail "statefulset/$1 is gone"
    sleep 1
  done
}

scale() {
  echo "waiting for $2 available pods of statefulset/$1"
  kube scale "statefulset/$1" --replicas "$2" > /dev/null
  await "$1" "$2"
}

# Moves all pods from the first StatefulSet to the second, one at a time.
move() {
  from=$(field "$1" .spec.replicas)
  to=$(field "$2" .spec.replicas)
  await "$1" "$from"
  while [ "$from" -gt 0 ]; do
    if [ $((from + to)) -le "$total" ]; then
      to=$((to + 1))
      scale "$2" "$to"
    else
      await "$2" "$to"
    fi
    from=$((from - 1))
    scale "$1" "$from"
  done
}

scaled=$(kube get horizontalpodautoscalers --output 'jsonpath={range .items[*].spec.scaleTargetRef}{.kind}/{.name} {end}')
case " $scaled" in *" StatefulSet/$name "*) fail "an autoscaler controls statefulset/$name: remove it until this is done" ;; esac

total=$(field "$temporary" .metadata.annotations.cacheservice/pods)
replicas=$(field "$name" .spec.replicas)
claims=$(field "$name" .spec.volumeClaimTemplates)

if [ -z "$total" ]; then
  [ -n "$replicas" ] || fail "there is no statefulset/$name in the namespace $namespace"
  [ -z "$claims" ] || fail "statefulset/$name has volumes already"
  total=$replicas
  # The copy keeps the pods' labels, so Services, NetworkPolicies and the PodDisruptionBudget apply to its pods, too.
  kube get "statefulset/$name" --output json | kube patch --local --filename - --output json --patch '{
    "metadata": {"$patch": "replace", "name": "'"$temporary"'", "annotations": {"cacheservice/pods": "'"$total"'"}},
    "spec": {
      "replicas": 0,
      "selector": {"matchLabels": {"cacheservice/temporary": "true"}},
      "template": {"metadata": {"labels": {"cacheservice/temporary": "true"}}}
    }
  }' | kube create --filename -
fi

if [ -z "$claims" ]; then
  if [ -n "$replicas" ]; then
    move "$name" "$temporary"
    kube delete "statefulset/$name"
  fi
  "$@" || fail "the command failed. statefulset/$temporary serves all entries: correct the command, and run this again"
  claims=$(field "$name" .spec.volumeClaimTemplates)
  [ -n "$claims" ] || fail "the command created no statefulset/$name with volumes: correct it, and run this again"
fi

move "$temporary" "$name"
scale "$name" "$total"
kube delete "statefulset/$temporary"
echo "statefulset/$name has $total pods with volumes"
