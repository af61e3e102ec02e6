# Sourced by both tiers: installs what the tests need, and defines `run`.
set -euo pipefail
cd "$(dirname "$0")/.."
export CI=true  # property tests draw the same examples in every run; a developer's draw new ones
# Without a GPU, tests/gpu emulates one, which needs torch's usual build, with CUDA. They fail rather than skip without it.
export TORCH_BACKEND= REQUIRE_GPU_TESTS=1
export FORBID_SKIPS=1  # see tests/harness/skips.py

# What a node, a Prometheus, a browser, an archive and the guides need beside Python and micromamba. Where they cannot
# be installed, their tests are skipped, except those on a node and the guide's that needs curl, which fail.
packages="containerd runc containernetworking-plugins nftables iproute2 busybox-static buildah mmdebstrap prometheus chromium orthanc dicom3tools curl eatmydata"
if [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null && ! dpkg -s $packages >/dev/null 2>&1; then
  { apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends $packages; } \
    >/dev/null || echo "not all packages can be installed: $packages" >&2
fi </dev/null &
# The tests are bound by the CPU, so the Go programs (Kubernetes, Helm, Prometheus) collect garbage less often.
export GOGC=400
# Without its cache, which a fresh clone lacks, mypy takes minutes. It checks again every file whose content has changed.
export MYPY_CACHE_DIR=${MYPY_CACHE_DIR:-${XDG_CACHE_HOME:-$HOME/.cache}/datavector/mypy}
time make .venv/.ready
.venv/bin/uv pip install --quiet --python .venv --no-deps openvino  # it would replace the locked NumPy
export MODEL_SIGNING=$PWD/.cache/signing/bin/model_signing  # OpenSSF's tool, which must accept our signatures
.venv/bin/uv venv --quiet --clear --python .venv/bin/python .cache/signing
.venv/bin/uv pip install --quiet --python .cache/signing model-signing certifi pyopenssl
# What writes the sample datasets. Its codecs stay out of .venv, or they would decode what the product cannot.
export CASES_PYTHON=$PWD/.cache/cases/bin/python
.venv/bin/uv venv --quiet --clear --python .venv/bin/python .cache/cases
.venv/bin/uv pip install --quiet --python "$CASES_PYTHON" imagecodecs nibabel pydicom pydicom-data scikit-image tifffile
wait

# Make these targets in turn. Each prints its output when it ends, so that several can run side by side.
run() {
  local target without_fsync
  for target; do
    local TIMEFORMAT="$target took %0lR"
    case $target in
      test | test-core | test-all | test-rest | test-released* | mark-slow) without_fsync=$(command -v eatmydata || true) ;;  # fsync matters only if the machine fails
      *) without_fsync= ;;
    esac
    time $without_fsync make --output-sync --jobs=2 "$target" CLUSTER=here </dev/null
  done
}
trap wait EXIT  # the tests with Kubernetes remove their node themselves
