# shellcheck shell=bash
# What windows-test and arm-test share. Source this in the project's root.

python=$(realpath -s "${VENV:-.venv}/bin/python")
version=$(<.python-version)

# install_packages NAME...: install Debian's packages, unless all are there. This needs root.
install_packages() {
  [[ $(dpkg-query -W -f '${db:Status-Status}\n' "$@" 2>&1 | sort -u) != installed ]] || return 0
  apt-get -qq update
  DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=300 install -y -qq --no-install-recommends "$@" >/dev/null
}

# install_python FOLDER PLATFORM [PACKAGE...]: install another platform's CPython from conda-forge, unless it is there.
install_python() {
  [[ ! -e $1/.python-$version ]] || return 0
  command -v micromamba >/dev/null || { echo "$0 needs micromamba" >&2; exit 1; }
  rm -rf "$1"
  CONDA_OVERRIDE_WIN=10 CONDA_OVERRIDE_GLIBC=2.36 micromamba create -q -y -p "$1" -c conda-forge --platform "$2" --no-pyc "python=$version" "${@:3}"
  touch "$1/.python-$version"
}

# copy_sources FOLDER PATH...: copy files of the working tree, including uncommitted ones, without what was built from them.
copy_sources() {
  mkdir -p "$1"
  git ls-files -z --cached --others --exclude-standard -- "${@:2}" | xargs -0 cp -p --parents -t "$1"
}
