#!/bin/sh
# Publishes a version whose parts name each other, and signs them. .github/workflows/release.yaml does so for every tag.
#
#   image NAME [OPTION...]    builds datavector-NAME for this kind of machine, starts and pushes it; the options are buildah's
#   join NAME MACHINE...      makes one image of those, and attaches a list of what is inside each
#   charts                    packages the charts with the images' digests, and pushes them
#   wheel                     builds the wheel, and signs the sums of all files in dist/
#
# NAME is aggregator, aggregator-gpu (x86_64 only), agent or agent-cpu.
# REGISTRY is where images and charts go, such as registry.example.org. COSIGN_KEY signs; without one the signature names
# the workflow, as https://docs.sigstore.dev says. It needs buildah, cosign, crane, helm and syft.
set -eu
cd "$(dirname "$0")/.."
version=$(sed -n 's/^version = "\(.*\)"/\1/p' pyproject.toml)
mkdir -p dist
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT

signed() {  # a command of cosign's, and its arguments
  command=$1
  shift
  if [ -n "${COSIGN_KEY:-}" ]; then
    echo '{"mediaType": "application/vnd.dev.sigstore.signingconfig.v0.2+json"}' > "$work/alone"  # no public log is told
    set -- --key "$COSIGN_KEY" --signing-config "$work/alone" "$@"
  fi
  cosign "$command" --yes "$@"
}

case $1 in
  image)
    name=$2 image=$REGISTRY/datavector-$2:$version-$(uname -m)
    shift 2
    case $name in
      *-cpu) set -- --build-arg TORCH_BACKEND=cpu "$@" ;;
      *-gpu) set -- --target gpu "$@" ;;
    esac
    buildah build --file "Dockerfile.${name%-[cg]pu}" --tag "$image" --build-arg REVISION="$(git rev-parse HEAD)" "$@" .
    container=$(buildah from --pull=never "$image")  # an image that does not start is not pushed
    trap 'buildah rm "$container"; rm -r "$work"' EXIT
    buildah run --isolation chroot "$container" -- datavector --version | grep -F "$version"
    buildah push "$image"
    ;;
  join)
    name=$2 image=$REGISTRY/datavector-$2
    shift 2
    # shellcheck disable=SC2046  # words, one after the other
    crane index append $(printf -- "--manifest $image:$version-%s " "$@") --tag "$image:$version"
    whole=$image@$(crane digest "$image:$version")
    echo "${whole#*@}" > "dist/.$name"
    signed sign --recursive "$whole"
    for machine; do
      parts=dist/$name-$version-$machine.cdx.json
      syft scan --quiet "registry:$image:$version-$machine" --select-catalogers=-file --output "cyclonedx-json=$parts"
      signed attest --replace --type cyclonedx --predicate "$parts" \
        "$image@$(crane digest "$image:$version-$machine")"
    done
    ;;
  charts)
    plain=''
    case $REGISTRY in localhost:*) plain=--plain-http ;; esac  # as the other programs take it by themselves
    cp -r charts/crds charts/agent charts/aggregator "$work"
    for name in agent aggregator; do
      sed -i "s|^  repository: datavector-$name\$|  repository: $REGISTRY/datavector-$name|
              s|^  digest: \"\"\$|  digest: $(cat "dist/.$name")|" "$work/$name/values.yaml"
    done
    if [ -f dist/.aggregator-gpu ]; then
      sed -i "s|^  gpuDigest: \"\"\$|  gpuDigest: $(cat dist/.aggregator-gpu)|" "$work/aggregator/values.yaml"
    fi
    for name in crds agent aggregator; do
      helm package --destination dist "$work/$name"
      helm push $plain "dist/datavector-$name-$version.tgz" "oci://$REGISTRY/charts" 2>&1 | tee "$work/said"
      signed sign "$REGISTRY/charts/datavector-$name@$(sed -n 's/^Digest: //p' "$work/said")"
    done
    ;;
  wheel)
    sh images/install.sh "$work/venv" hatchling
    "$work/venv/bin/hatchling" build --target wheel --directory dist
    (cd dist && sha256sum -- *.whl *.tgz *.cdx.json > SHA256SUMS.txt)
    signed sign-blob --bundle dist/SHA256SUMS.sigstore.json dist/SHA256SUMS.txt
    ;;
  *)
    sed -n '2,/^set/s/^# \{0,1\}//p' "$0"
    exit 2
    ;;
esac
