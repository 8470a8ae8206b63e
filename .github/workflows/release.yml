# For a tag such as v1.2.3: builds the wheels, the image and the chart, pushes the image and the chart to the
# repository's container registry, tags the Go module, and attaches all files to a draft release.
# The jobs that build may only read. The two that may write run no code of the project or of its dependencies.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  REGISTRY: ghcr.io

defaults:
  run:
    # Naming the shell turns on pipefail.
    shell: bash

jobs:
  version:
    runs-on: ubuntu-24.04
    outputs:
      image: ${{ steps.name.outputs.image }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Check that the tag is the version in pyproject.toml, and that all other files have it
        run: |
          grep --line-regexp --fixed-strings "version = \"${GITHUB_REF_NAME#v}\"" pyproject.toml
          make version
          git diff --exit-code
      - name: Name the image after the repository, in lower case
        id: name
        run: echo "image=$REGISTRY/${GITHUB_REPOSITORY,,}" >> "$GITHUB_OUTPUT"

  wheels:
    needs: version
    strategy:
      matrix:
        os: [ubuntu-24.04, ubuntu-24.04-arm, macos-15]
    runs-on: ${{ matrix.os }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make wheels
      - uses: actions/upload-artifact@v4
        with:
          name: wheels-${{ matrix.os }}
          path: build/wheels/*.whl
          if-no-files-found: error

  image:
    needs: version
    strategy:
      matrix:
        os: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.os }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Build the image, and start it once
        run: |
          image="cacheservice:${GITHUB_REF_NAME#v}"
          docker build --tag "$image" --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" .
          docker run --rm "$image" serve --help
          docker save "$image" | gzip > "cacheservice-${GITHUB_REF_NAME#v}-image-$(uname -m).tar.gz"
      - uses: actions/upload-artifact@v4
        with:
          name: image-${{ matrix.os }}
          path: cacheservice-*.tar.gz
          if-no-files-found: error

  archives:
    needs: version
    runs-on: ubuntu-24.04
    env:
      IMAGE: ${{ needs.version.outputs.image }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Build the source archive, the uncompiled wheel and the chart
        run: |
          pipx run build --outdir dist
          deploy/helm/package.sh "$IMAGE" chart
          mv chart/*.tgz "dist/cacheservice-${GITHUB_REF_NAME#v}-chart.tgz"
      - uses: actions/upload-artifact@v4
        with:
          name: archives
          path: dist/*
          if-no-files-found: error

  # Waits for the wheels too, so that nothing is pushed if any build fails.
  push:
    needs: [version, wheels, image, archives]
    runs-on: ubuntu-24.04
    permissions:
      packages: write
      id-token: write # Signs the attestations.
      attestations: write
    env:
      IMAGE: ${{ needs.version.outputs.image }}
    steps:
      - uses: actions/download-artifact@v5
        with:
          path: dist
          merge-multiple: true
      # Buildah, Helm and actions/attest all read Docker's credentials.
      - name: Log in to the registry
        run: docker login "$REGISTRY" --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
        env:
          TOKEN: ${{ github.token }}
      # Docker would need a further tag in the registry for each processor.
      - name: Push the images of both processors under one tag
        id: image
        run: |
          gunzip dist/cacheservice-*-image-*.tar.gz
          buildah manifest create images
          for archive in dist/cacheservice-*-image-*.tar; do
            buildah manifest add images "docker-archive:$archive"
          done
          buildah manifest push --all --format oci --digestfile digest images "docker://$IMAGE:${GITHUB_REF_NAME#v}"
          echo "digest=$(cat digest)" >> "$GITHUB_OUTPUT"
      - uses: actions/attest@v4
        with:
          subject-name: ${{ env.IMAGE }}
          subject-digest: ${{ steps.image.outputs.digest }}
          push-to-registry: true
          create-storage-record: false # It would need a further permission.
      - name: Push the chart
        id: chart
        run: |
          helm push dist/cacheservice-*-chart.tgz "oci://$IMAGE/charts" 2>&1 | tee pushed
          digest=$(grep --only-matching --max-count 1 'sha256:[0-9a-f]*' pushed)
          echo "digest=$digest" >> "$GITHUB_OUTPUT"
      - uses: actions/attest@v4
        with:
          subject-name: ${{ env.IMAGE }}/charts/cacheservice
          subject-digest: ${{ steps.chart.outputs.digest }}
          push-to-registry: true
          create-storage-record: false

  release:
    needs: [version, push]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          path: dist
          merge-multiple: true
      # Go reads the version of a module in a subfolder from a tag that begins with that folder.
      - name: Tag the Go module
        run: |
          tag="tags/clients/go/$GITHUB_REF_NAME"
          # An earlier attempt of this job may have made the tag.
          [ "$(gh api "repos/$GH_REPO/git/ref/$tag" --jq .object.sha)" = "$GITHUB_SHA" ] ||
            gh api "repos/$GH_REPO/git/refs" --raw-field "ref=refs/$tag" --raw-field "sha=$GITHUB_SHA"
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
      - name: Create a draft release
        run: |
          gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --notes-file - << EOF
          CHANGELOG.md lists the changes. To install the chart, or to pull the image:

              helm install cacheservice oci://$IMAGE/charts/cacheservice --version ${GITHUB_REF_NAME#v}
              docker pull $IMAGE:${GITHUB_REF_NAME#v}

          To check that this repository built them:

              gh attestation verify oci://$IMAGE/charts/cacheservice:${GITHUB_REF_NAME#v} --repo $GH_REPO
              gh attestation verify oci://$IMAGE:${GITHUB_REF_NAME#v} --repo $GH_REPO
          EOF
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
          IMAGE: ${{ needs.version.outputs.image }}
