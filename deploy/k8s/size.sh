#!/bin/sh
# Prints a kustomize component with everything that follows from a pod's memory:
#
#   deploy/k8s/size.sh 4GiB > my-overlay/size/kustomization.yaml
#
# kustomize cannot calculate. The rules are those of the Helm chart, whose
# _helpers.tpl gives the reasons; a test compares the results.
set -eu

if ! echo "$*" | grep -Eqx '[1-9][0-9]{0,6}[MG]iB?'; then
  echo "usage: $0 MEMORY, in whole MiB or GiB, such as 512MiB or 4GiB" >&2
  exit 2
fi
mib=${1%[MG]i*}
case $1 in *Gi*) mib=$((mib * 1024)) ;; esac

if [ "$mib" -lt 143 ]; then
  echo "MEMORY must be at least 143MiB, got $1" >&2
  exit 2
fi

entries=$((mib - 64))
drain=$(((entries + 19) / 20 * 10))
drain=$((drain < 30 ? 30 : drain > 3600 ? 3600 : drain))

cat <<END
# Made by deploy/k8s/size.sh $*
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
configMapGenerator:
  - name: cacheservice
    behavior: merge
    literals:
      - CACHESERVICE_MEMORY_LIMIT=${mib}Mi
      - CACHESERVICE_DRAIN_SECONDS=$drain
      - CACHESERVICE_WARMUP_TIMEOUT_SECONDS=$((drain > 200 ? drain * 3 : 600))
patches:
  - patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata:
        name: cacheservice
      spec:
        template:
          spec:
            terminationGracePeriodSeconds: $((drain + 30))
            containers:
              - name: cacheservice
                resources:
                  requests:
                    memory: ${mib}Mi
                  limits:
                    memory: ${mib}Mi
END
