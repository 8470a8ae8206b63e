#!/usr/bin/env bash
# Installs the programs for the end-to-end tests into .tools. `make tools` runs this.
set -euo pipefail
mkdir -p .tools && cd .tools
complete=true

conda() { micromamba create --yes --quiet --channel conda-forge --prefix "$PWD/$1" "${@:2}"; }

if command -v micromamba > /dev/null; then
  conda cli grpcurl=1.9.3 kubernetes-helm=3.19.0 kustomize=5.8.1
  ln -sf cli/bin/{grpcurl,helm,kustomize} .
  conda valkey valkey-server=9.1.0
  conda postgresql postgresql=18.6
  conda mysql-9 mysql-server=9.6.0
  conda mysql-8.4 mysql-server=8.4.2
  # Upgrades of the chart are tested on a real control plane, and with Helm 4 as well.
  if [ "$(uname)" = Linux ]; then
    conda kubernetes kubernetes-server=1.34.3 kubernetes-client=1.34.3 kubernetes-helm=4.2.0 etcd=3.4.16
  fi
else
  echo "micromamba is not installed: tests that need grpcurl, Helm, kustomize, Kubernetes, MySQL, PostgreSQL or Valkey may be skipped"
  complete=false
fi

# conda-forge has no current builds of these. They share most of their compilation with the tests' Go clients.
if command -v go > /dev/null; then
  for package in grpc/interop/client@v1.86.0 grpc/cmd/protoc-gen-go-grpc@v1.6.2 protobuf/cmd/protoc-gen-go@v1.36.12; do
    GOBIN="$PWD" nice go install "google.golang.org/$package"
  done
  nice go build -C "$OLDPWD/tests/faults/porcupine" -buildvcs=false -o "$PWD/porcupine"
else
  echo "Go is not installed: tests that need it are skipped"
  complete=false
fi

if $complete; then touch ./done; fi
