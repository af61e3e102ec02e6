# Publishes what a tag names, such as v0.24.0; images/release.sh says what that is.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/ci.yaml

  image:
    needs: test
    strategy:
      matrix:
        name: [aggregator, agent, agent-cpu]
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
        include:
          - {name: aggregator-gpu, runner: ubuntu-24.04}  # onnxruntime-gpu is installed only on x86-64
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09  # v5
        with: {persist-credentials: false}
      - run: test "v$(sed -n 's/^version = "\(.*\)"/\1/p' pyproject.toml)" = "$GITHUB_REF_NAME"
      - run: '! gh release view "$GITHUB_REF_NAME"'  # what is published stays as it is
        env: {GH_TOKEN: "${{ github.token }}"}
      - if: matrix.name == 'agent' || matrix.name == 'aggregator-gpu'  # gigabytes, on the disk several times
        run: sudo rm -rf /usr/share/dotnet /usr/local/lib/android /opt/ghc
      - run: buildah login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<< "$TOKEN"
        env: {TOKEN: "${{ github.token }}"}
      - run: REGISTRY=ghcr.io/${GITHUB_REPOSITORY,,} images/release.sh image "$NAME"
        env: {NAME: "${{ matrix.name }}"}

  publish:
    needs: image
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: write  # the page of the release
      id-token: write  # signatures name this workflow
      packages: write
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09  # v5
        with: {persist-credentials: false}
      - uses: mamba-org/setup-micromamba@f457c30a868e4760d3a6fcea5f25dc655b8edf39  # v3
        with: {environment-name: release, create-args: cosign=3.0.4 crane=0.21.6 kubernetes-helm=4.2 syft=1.44.0}
      - run: |
          echo "$MAMBA_ROOT_PREFIX/envs/release/bin" >> "$GITHUB_PATH"
          echo "REGISTRY=ghcr.io/${GITHUB_REPOSITORY,,}" >> "$GITHUB_ENV"
      - run: crane auth login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<< "$TOKEN"  # cosign, helm and syft, too
        env: {TOKEN: "${{ github.token }}"}
      - run: for name in aggregator agent agent-cpu; do images/release.sh join "$name" x86_64 aarch64; done
      - run: images/release.sh join aggregator-gpu x86_64
      - run: images/release.sh charts
      - run: images/release.sh wheel
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --title "$GITHUB_REF_NAME" --notes "See CHANGELOG.md." dist/*.*
        env: {GH_TOKEN: "${{ github.token }}"}
