#!/bin/sh
# Installs into a virtual environment what is asked for, at the versions and with the hashes of requirements.txt:
#   install.sh VENV REQUIREMENT...
# PACKAGE_INDEX is another package index.
#
# torch's usual build is for NVIDIA GPUs since Turing, with driver 580 or newer. TORCH_BACKEND names another one, as uv
# calls them: cpu is much smaller, cu126 is for older GPUs and drivers, and auto is what suits this machine. They come
# from PyTorch's own index, or from TORCH_INDEX, which have hashes of their own.
#
# A build may lend what its machine has already, as devcluster/images.py does: /lent/environment sets UV_PROGRAM, and
# variables of uv's.
set -eu
venv=$1 lock=$(dirname "$0")/requirements.txt excludes=$(dirname "$0")/excludes.txt
shift
[ -z "${PACKAGE_INDEX:-}" ] || export PIP_INDEX_URL="$PACKAGE_INDEX" UV_DEFAULT_INDEX="$PACKAGE_INDEX"
export UV_SYSTEM_CERTS=1 UV_COMPILE_BYTECODE=1
[ ! -f /lent/environment ] || . /lent/environment

work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
uv=${UV_PROGRAM:-$work/installer/bin/uv}
if [ ! -x "$uv" ]; then
  awk '/^uv==/ { found = 1 } found { print } found && !/\\$/ { exit }' "$lock" > "$work/uv.txt"
  "${PYTHON:-python3}" -m venv "$work/installer"
  "$work/installer/bin/pip" install --quiet --no-cache-dir --disable-pip-version-check --require-hashes --requirement "$work/uv.txt"
fi

# The name of the build that suits this machine; nothing for the usual one.
suitable() {
  [ "$(uname)" = Linux ] || return 0
  nvidia-smi --query-gpu=driver_version,compute_cap --format=csv,noheader 2>/dev/null | awk -F ', ' '
    /^[0-9]/ { found = 1 }
    $1 + 0 >= 580 && $2 + 0 >= 7.5 || $2 + 0 >= 10 { usual = 1 }  # from 10 on, no older build has code for it
    END { if (!usual) print found ? "cu126" : "cpu" }'
}

[ -d "$venv" ] || "$uv" venv --quiet --python "${PYTHON:-python3}" "$venv"
export VIRTUAL_ENV="$venv"
torch=$(grep -oE '^(torch|torchvision)==[^ ]+' "$lock")
backend=${TORCH_BACKEND:-}
[ "$backend" != auto ] || backend=$(suitable)
if [ -n "${TORCH_INDEX:-}" ]; then
  "$uv" pip install --no-deps --default-index "$TORCH_INDEX" $torch
elif [ -n "$backend" ] && ! UV_HTTP_CONNECT_TIMEOUT=5 "$uv" pip install --no-deps --torch-backend "$backend" $torch; then
  [ "$TORCH_BACKEND" = auto ] || exit 1
  echo "PyTorch's own index gives no build for this machine: the usual one is installed, which has 3 GB more." >&2
fi
own='^$'  # another build of torch brings its own CUDA, which the lock does not know
"$uv" pip freeze | grep -q '^torch==.*+' && own='^(cuda|nvidia)-'
awk -v own="$own" '/^[a-z]/ { left_out = $0 ~ own } !left_out' "$lock" > "$work/constraints"
"$uv" pip install --constraints "$work/constraints" --build-constraints "$lock" --excludes "$excludes" "$@"

sed -n 's/^\([^ #]*==[^ ]*\).*/\1/p' "$lock" > "$work/pins"
if "$uv" pip freeze | grep == | grep -vE "$own" | sed 's/+.*//' | grep -vxF -f "$work/pins"; then
  echo "These packages are not in $lock: run \`make lock\`." >&2
  exit 1
fi
