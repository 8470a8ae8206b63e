#!/bin/sh
# Prints a kustomize component with everything that follows from max_memory:
#
#   deploy/k8s/size.sh 4GiB > my-overlay/size/kustomization.yaml
#
# Add the words "tls" and "redis" if the overlay has these components.
#
# kustomize cannot calculate. The rules are those of the Helm chart, whose
# _helpers.tpl gives the reasons; a test compares the results.
set -eu

if ! echo "$*" | grep -Eqx '[1-9][0-9]{0,6}[MG]iB?( tls| redis)*'; then
  echo "usage: $0 MAX_MEMORY [tls] [redis], in whole MiB or GiB, such as 512MiB or 4GiB" >&2
  exit 2
fi
mib=${1%[MG]i*}
case $1 in *Gi*) mib=$((mib * 1024)) ;; esac

# In thousandths of a MiB.
case $* in *tls*) connections=300000 ;; *) connections=100000 ;; esac
case $* in *redis*) connections=$((connections * 2)) ;; esac
process=$((mib * 1150 + 64000 + connections + (mib > 512 ? mib * 125 : 64000)))
container=$(((process * 11 + 639999) / 640000 * 64))
drain=$(((mib + 19) / 20 * 10))
drain=$((drain < 30 ? 30 : drain > 3600 ? 3600 : drain))

cat <<END
# Made by deploy/k8s/size.sh $*
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
configMapGenerator:
  - name: cacheservice
    behavior: merge
    literals:
      - CACHESERVICE_MAX_MEMORY=$1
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
                    memory: ${container}Mi
                  limits:
                    memory: ${container}Mi
END
