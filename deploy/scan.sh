#!/usr/bin/env bash
# Checks the manifests and the Helm chart against Checkov's policies. `make scan` runs it, with the tools that it needs.
set -euo pipefail
cd "$(dirname "$0")/.."
# Checkov gets an environment of its own: it brings a hundred packages, and pins most of them.
if [ ! -x build/scan/venv/bin/checkov ]; then
  "${PYTHON:-python3}" -m venv build/scan/venv
  build/scan/venv/bin/pip install --quiet --disable-pip-version-check checkov==3.4.5
fi
rm -rf build/scan/made && mkdir build/scan/made
for folder in overlays/production overlays/snapshots overlays/dev tls; do
  .tools/kustomize build "deploy/k8s/$folder" > "build/scan/made/$(basename $folder).yaml"
done
.tools/helm lint --strict deploy/helm/cacheservice
.tools/helm template cacheservice deploy/helm/cacheservice --kube-version 1.34.0 --set tls.enabled=true > build/scan/made/chart.yaml
.tools/helm template recommended deploy/helm/cacheservice --kube-version 1.34.0 --set backup.enabled=true \
  --values deploy/helm/cacheservice/values-production.yaml > build/scan/made/recommended.yaml
build/scan/venv/bin/checkov --config-file deploy/checkov.yaml --directory build/scan/made
