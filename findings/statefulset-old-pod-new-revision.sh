#!/usr/bin/env bash
# While a StatefulSet's update is stuck, a deleted old pod can come back with the broken revision.
#
# One would guess that pods which the update has not reached are created again as they were. But without a partition,
# the controller gives the old revision only to ordinals below status.currentReplicas, and that number omits a pod
# while it terminates. So with podManagementPolicy Parallel, pod 0 returns as it was, and the highest old pod does not.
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
cat > config <<END
clusters: [{name: c, cluster: {server: "https://127.0.0.1:$api", insecure-skip-tls-verify: true}}]
users: [{name: c, user: {token: token}}]
contexts: [{name: c, context: {cluster: c, user: c}}]
current-context: c
END
kube-controller-manager --kubeconfig config --controllers statefulset --leader-elect=false --secure-port 0 &> controller.log &
await() { for _ in $(seq 120); do [ "$(kube get "$1" --output "jsonpath={$2}")" = "$3" ] && return; sleep 1; done; exit 1; }
images() { await pods '.items[*].spec.containers[0].image' "$1"; echo "images: $1"; }

# Without a kubelet, no pod becomes ready, so the update stops after the first one.
kube create serviceaccount default
kube create --filename - <<END
{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: s}, spec: {replicas: 3, podManagementPolicy: Parallel,
  updateStrategy: {type: RollingUpdate}, selector: {matchLabels: {app: s}},
  template: {metadata: {labels: {app: s}}, spec: {containers: [{name: c, image: old}]}}}}
END
await statefulset/s .status.currentReplicas 3
kube set image statefulset/s c=new
images "old old new"

# The finalizer stands for the time that a container takes to stop.
delete() {
  await statefulset/s .status.currentReplicas 2
  kube patch "$1" --patch '{"metadata": {"finalizers": ["example.com/stopping"]}}'
  kube delete "$1" --wait=false
  await statefulset/s .status.currentReplicas 1
  kube patch "$1" --patch '{"metadata": {"finalizers": null}}'
}
delete pod/s-0
images "old old new"
delete pod/s-1
images "old new new"
