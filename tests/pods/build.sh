#!/usr/bin/env bash
# Fetch the cluster's programs, and build the images of this tree and of the previous release: build.sh TOOLS PREVIOUS_TREE
# `.ci/pods-test` calls this in a mount namespace of its own. Whatever is up to date in TOOLS is kept.
set -euo pipefail
tools=$1 previous=$2
mkdir -p "$tools"/{debs,images,build}
mount -t tmpfs -o size=6g,mode=700 tmpfs "$tools/build"

buildah() { command buildah --storage-driver=overlay --root="$tools/build/images" --runroot="$tools/build/run" "$@"; }

# Run a step unless it has already succeeded for this key: cached NAME KEY COMMAND...
cached() {
  local stamp=$tools/$1.done key=$2
  [[ ! -e $stamp || $(<"$stamp") != "$key" ]] || return 0
  echo "preparing: $1"
  rm -f "$stamp"
  "${@:3}"
  echo "$key" >"$stamp"
}

install_packages() {
  local package missing=()
  for package in buildah debootstrap gcc libc6-dev iproute2 nftables openssl python3; do
    [[ $(dpkg-query -Wf '${db:Status-Status}' $package 2>/dev/null) == installed ]] || missing+=("$package")
  done
  ((${#missing[@]})) || return 0
  echo "installing ${missing[*]}"
  apt-get update -qq
  DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=300 install -qq -y --no-install-recommends "${missing[@]}" >/dev/null
}

# The container runtime is only unpacked, so that the machine gets no new service.
fetch_programs() {
  rm -rf "$tools"/{conda,debian,debs/*}
  apt-get update -qq
  (cd "$tools/debs" && apt-get download -qq containerd runc containernetworking-plugins)
  for package in "$tools"/debs/*.deb; do dpkg -x "$package" "$tools/debian"; done
  micromamba create -q -y -p "$tools/conda" -c conda-forge "$@"
}

# A pod's first process only has to wait, and to reap orphans.
build_pause() {
  local container
  container=$(buildah from scratch)
  gcc -static -include signal.h -include unistd.h -x c -o "$(buildah mount "$container")/pause" - \
    <<<'int main() { signal(SIGCHLD, SIG_IGN); for (;;) pause(); }'
  buildah config --entrypoint '["/pause"]' "$container"
  rm -f "$tools/images/pause.tar"
  buildah commit -q --rm "$container" "docker-archive:$tools/images/pause.tar:localhost/pause:1" >/dev/null
}

# As in tests/release/check_image.py, the base is Debian with conda-forge's Python, which needs no registry.
build_base() {
  local files=$tools/build/base
  debootstrap --variant=minbase --include=ca-certificates bookworm "$files" >/dev/null
  rm -rf "${files:?}"/{usr/local,var/cache/apt/archives/*.deb,usr/share/{doc,locale}/*,dev/*}
  micromamba create -q -y --always-copy -p "$files/usr/local" --relocate-prefix=/usr/local -c conda-forge "python=$1"
  echo 'Acquire::Languages "none";' >"$files/etc/apt/apt.conf.d/no-languages"
  cp "$(python3 -c 'import ssl; print(ssl.get_default_verify_paths().cafile)')" "$files/etc/ssl/host.pem"
  tar -C "$files" -cf "$tools/base.tar" .
  rm -rf "$files"
}

build_image() {
  local tag=$1 tree=$2 container
  container=$(buildah from scratch)
  tar -C "$(buildah mount "$container")" -xf "$tools/base.tar"
  buildah config --env=PIP_CERT=/etc/ssl/host.pem "$container"
  buildah commit -q --rm "$container" base >/dev/null
  buildah bud -q --isolation=chroot --build-arg=BASE=localhost/base --build-arg="CFLAGS=-O0 -g0" \
    -f "$tree/conf/container/Containerfile" -t wheelsched "$tree" >/dev/null
  rm -f "$tools/images/$tag.tar"
  buildah push -q wheelsched "docker-archive:$tools/images/$tag.tar:localhost/wheelsched:$tag"
}

conda_packages=(kubernetes-{server,node,client}=1.34 kubernetes-helm etcd coredns seaweedfs docker-compose)
python_version=$(sed -n 's/^ARG BASE=.*python:\([0-9.]*\).*/\1/p' conf/container/Containerfile)
mapfile -t context < <(sed -n 's/^!//p' .dockerignore)
checksum=$(find "${context[@]}" -type f ! -name '*.so' ! -name '*.pyc' ! -name '*.c' -exec sha256sum {} + | sort | sha256sum)

install_packages
cached programs "${conda_packages[*]}" fetch_programs "${conda_packages[@]}"
cached pause-image 1 build_pause
cached base-image "$python_version" build_base "$python_version"
cached previous-image "${previous##*/}" build_image previous "$previous"
cached test-image "$checksum" build_image test .
chmod -R a+rX "$tools/images"
