# For a tag such as v0.1.0: builds the wheels, the image and the chart, and attaches them to a draft release.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  version:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag is the version of the package and of the chart
        run: |
          grep --line-regexp --fixed-strings "version = \"${GITHUB_REF_NAME#v}\"" pyproject.toml
          grep --line-regexp --fixed-strings "version: ${GITHUB_REF_NAME#v}" deploy/helm/cacheservice/Chart.yaml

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
          python-version: "3.13"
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
          docker build --tag "$image" .
          docker run --rm "$image" serve --help
          docker save "$image" | gzip > "cacheservice-${GITHUB_REF_NAME#v}-image-$(uname -m).tar.gz"
      - uses: actions/upload-artifact@v4
        with:
          name: image-${{ matrix.os }}
          path: cacheservice-*.tar.gz
          if-no-files-found: error

  release:
    needs: [wheels, image]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: azure/setup-helm@v4
      - name: Build the source archive, the uncompiled wheel and the chart
        run: |
          pipx run build --outdir dist
          helm package deploy/helm/cacheservice --destination chart
          mv chart/*.tgz "dist/cacheservice-${GITHUB_REF_NAME#v}-chart.tgz"
      - uses: actions/download-artifact@v5
        with:
          path: dist
          merge-multiple: true
      - run: gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --notes "See CHANGELOG.md."
        env:
          GH_TOKEN: ${{ github.token }}
