#!/usr/bin/env bash
# Packages the Helm chart into a folder, with the given repository as its default image:
#
#   deploy/helm/package.sh registry.example.com/team/cacheservice dist
#
# The image's tag remains the chart's appVersion. `helm package` cannot set values, so this edits a copy of the chart.
set -euo pipefail

pattern='^([a-z0-9.-]+:[0-9]+/)?[a-z0-9][a-z0-9._/-]*$'
if [[ $# -ne 2 || ! $1 =~ $pattern ]]; then
  echo "usage: $0 IMAGE_REPOSITORY FOLDER, with a repository in lower case and without a tag" >&2
  exit 2
fi
chart=$(dirname "$0")/cacheservice
copy=$(mktemp -d)
trap 'rm -rf "$copy"' EXIT

cp -R "$chart/." "$copy"
sed "/^image:/,/^[a-z]/ s|^  repository: .*|  repository: \"$1\"|" "$chart/values.yaml" > "$copy/values.yaml"
if cmp -s "$chart/values.yaml" "$copy/values.yaml"; then
  echo "$0: found no image.repository to replace in $chart/values.yaml" >&2
  exit 1
fi
helm package "$copy" --destination "$2"
