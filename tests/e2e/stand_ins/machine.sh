# Turns new mount and PID namespaces into a test machine, and runs a shell there: machine.sh SHARED PYTHON NEEDED... -- COMMAND...
# Changes to the system's directories go to memory. SHARED becomes /mnt/backups, and every user can reach the NEEDED directories.
set -euo pipefail
[[ $$ -eq 1 ]] || { echo "this must run in namespaces of its own" >&2; exit 1; }
mount --make-rprivate /
umask 022
shared=$1 python=$2
shift 2

# This also hides the sockets of the real systemd.
mount -t tmpfs -o mode=755 tmpfs /run
mkdir /run/units /run/bin /run/shared
mount --bind "$shared" /run/shared
needed=()
while [[ $1 != -- ]]; do
  mkdir "/run/needed-${#needed[@]}"
  mount --bind "$1" "/run/needed-${#needed[@]}"
  needed+=("$1")
  shift
done
shift

for folder in /etc /opt /srv /mnt /usr/local /var/lib /var/log; do
  mkdir -p "/run/upper$folder" "/run/work$folder"
  mount -t overlay -o "lowerdir=$folder,upperdir=/run/upper$folder,workdir=/run/work$folder" overlay "$folder"
done
mkdir -p /mnt/backups /etc/systemd/system
mount --bind /run/shared /mnt/backups

# Python may be in root's home directory. Cover such a private parent with an empty one, and put back only what is needed.
for path in "${needed[@]}"; do
  while path=$(dirname "$path"); [[ $path != / ]]; do
    if [[ -d $path && $(stat -c %A "$path") != *[xt] ]]; then mount -t tmpfs -o mode=755 tmpfs "$path"; fi
  done
done
for index in "${!needed[@]}"; do
  if [[ ! -d ${needed[index]} ]]; then
    mkdir -p "${needed[index]}"
    mount --bind "/run/needed-$index" "${needed[index]}"
  fi
done

for program in systemctl python3.14; do
  printf '#!/bin/sh\nexec "%s" "%s" "$@"\n' "$python" "$(dirname "$0")/${program%.*}.py" >"/run/bin/$program"
  chmod +x "/run/bin/$program"
done
exec env -i HOME="$HOME" PATH=/run/bin:/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin "$@"
