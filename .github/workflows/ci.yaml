# The same targets that a developer runs, and the whole story on kind.
name: ci

on:
  push:
    branches: ["**"]
  pull_request:
  workflow_call:  # by release.yaml, for tags

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09  # v5
        with: {persist-credentials: false}
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1  # v6
        with: {python-version-file: .python-version}
      - run: make check

  test:
    runs-on: ${{ matrix.system || 'ubuntu-24.04' }}
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        include:
          - {target: test-all}
          - {target: demo test}
          - {target: test, system: macos-15}
          - {target: test-oldest}
          - {target: test-released}
    env:
      CI: "true"  # property tests draw the same examples in every run
      FORBID_SKIPS: ${{ (matrix.target == 'test-all' || matrix.target == 'test-released') && '1' || '' }}
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09  # v5
        with: {persist-credentials: false}
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1  # v6
        with: {python-version-file: .python-version}
      - if: matrix.target == 'test-all'
        run: |
          sudo apt-get update && sudo apt-get install --yes --no-install-recommends prometheus
          python -m venv .cache/signing && .cache/signing/bin/pip install model-signing certifi pyopenssl
          echo "MODEL_SIGNING=$PWD/.cache/signing/bin/model_signing" >> "$GITHUB_ENV"
          printf 'TORCH_BACKEND=\nREQUIRE_GPU_TESTS=1\n' >> "$GITHUB_ENV"  # the emulated GPU needs torch's CUDA build
      - if: matrix.target == 'test-all' || matrix.target == 'test-oldest'  # CUDA's packages take 5.5 GB
        run: sudo rm -rf /usr/share/dotnet /usr/local/lib/android /opt/ghc
      - if: matrix.target == 'test-all'
        run: make install && .venv/bin/uv pip install --python .venv --no-deps openvino
      - run: make ${{ matrix.target }}

  e2e:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        include:  # the oldest supported version, the newest on conda-forge, and a maintained one
          - kubernetes: "1.32"
            helm: v3.19.5
            kind: v0.30.0
            node: kindest/node:v1.32.8@sha256:abd489f042d2b644e2d033f5c2d900bc707798d075e8186cb65e3f1367a9d5a1
          - kubernetes: "1.34"
            helm: v4.2.0
            kind: v0.30.0
            node: kindest/node:v1.34.0@sha256:7416a61b42b1662ca6ca89f02028ac133a309a2a30ba309614e8ec94d976dc5a
          - kubernetes: "1.37"
            helm: v4.2.0
            kind: v0.33.0
            node: kindest/node:v1.37.0@sha256:a1ed56cfb0e7b93589bdf97c8cd566405a265939e3620fc4f5de89adff580ae5
            only_kind: true
    name: e2e (Kubernetes ${{ matrix.kubernetes }})
    env:
      KUBERNETES_VERSION: ${{ matrix.kubernetes }}  # with CLUSTER=here
      KIND_NODE_IMAGE: ${{ matrix.node }}
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09  # v5
        with: {persist-credentials: false}
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1  # v6
        with: {python-version-file: .python-version}
      - uses: azure/setup-helm@dda3372f752e03dde6b3237bc9431cdc2f7a02a2  # v5
        with: {version: "${{ matrix.helm }}"}
      - uses: helm/kind-action@ef37e7f390d99f746eb8b610417061a60e82a6cc  # v1; only installs kind and kubectl
        with:
          version: ${{ matrix.kind }}
          kubectl_version: v${{ matrix.kubernetes }}.0
          install_only: true
      - uses: mamba-org/setup-micromamba@f457c30a868e4760d3a6fcea5f25dc655b8edf39  # v3
      - name: Free disk space  # the job needs about 16 GB, and a runner guarantees 14
        run: sudo rm -rf /usr/share/dotnet /usr/local/lib/android /opt/ghc && df -h /
      - if: ${{ !matrix.only_kind }}
        run: make e2e-api CLUSTER=here  # also the tests that kind cannot run
      - run: make e2e e2e-demo  # on kind
      - if: failure()
        uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f  # v6
        with:
          name: e2e-logs-${{ matrix.kubernetes }}
          path: e2e-logs
          if-no-files-found: ignore
          retention-days: 14
