#!/usr/bin/env bash
# `kubectl scale` protects its number from server-side apply only if the field had an owner before.
#
# One would guess that whoever scales a StatefulSet owns spec.replicas afterwards, so that a manifest with another
# number gets a conflict. That holds if the first manifest had the field. If it omitted the field, as is recommended
# for sets that something else scales, the API server records no owner for the scaling. The next manifest with a
# number overwrites it without a conflict, and dropping the field again leaves one pod. So managedFields cannot tell
# whether a set was scaled.
set -euo pipefail
dir=$(mktemp -d)
trap 'kill -KILL $(jobs -p) 2> /dev/null; rm -rf "$dir"' EXIT
if ! command -v kube-apiserver > /dev/null; then
  micromamba create --yes --quiet --prefix "$dir/env" --channel conda-forge \
    kubernetes-server=1.34.3 kubernetes-client=1.34.3 etcd=3.4.16
  PATH="$dir/env/bin:$PATH"
fi
cd "$dir"
port() { python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 0)); print(s.getsockname()[1])'; }
etcd=http://127.0.0.1:$(port) api=$(port)
openssl genrsa -out key 2048 2> /dev/null
echo token,admin,1,system:masters > tokens
etcd --listen-client-urls "$etcd" --advertise-client-urls "$etcd" --listen-peer-urls "http://127.0.0.1:$(port)" &> etcd.log &
kube-apiserver --etcd-servers "$etcd" --bind-address 127.0.0.1 --advertise-address 127.0.0.1 --secure-port "$api" \
  --endpoint-reconciler-type none --cert-dir . --token-auth-file tokens --service-account-issuer test \
  --service-account-key-file key --service-account-signing-key-file key &> api.log &
kube() { kubectl --server "https://127.0.0.1:$api" --insecure-skip-tls-verify --token token --cache-dir cache "$@"; }
for _ in $(seq 120); do kube get namespace default &> /dev/null && break; sleep 1; done

apply() {
  kube apply --server-side --field-manager deployer --filename - <<END
{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: $1}, spec: {${2:+replicas: $2,}
  selector: {matchLabels: {app: $1}},
  template: {metadata: {labels: {app: $1}}, spec: {containers: [{name: c, image: c}]}}}}
END
}

apply with 3
kube scale statefulset/with --replicas 5
if apply with 2 2> conflict; then exit 1; fi
grep 'conflict with "kubectl"' conflict

apply without
kube scale statefulset/without --replicas 5
apply without 2
replicas=$(kube get statefulset/without --output 'jsonpath={.spec.replicas}')
echo "scaled to 5, and overwritten with $replicas without a conflict"
apply without
[ "$replicas $(kube get statefulset/without --output 'jsonpath={.spec.replicas}')" = "2 1" ]
