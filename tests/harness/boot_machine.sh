#!/bin/bash
# Boots Debian's systemd without a container engine: boot_machine.sh LAYERS FOLDER HOME CGROUP. Run it in a private network namespace.
# LAYERS are the read-only root file systems, FOLDER keeps the machine's changes, and HOME becomes /root.
# It prints the id of systemd's parent. When its input ends, even because the test was killed, it cuts the power and removes CGROUP.
set -eu
layers=$1 folder=$2 home=$3 cgroup=$4
umask 022
if [[ $$ != 1 ]]; then
  mkdir -p "$cgroup" "$folder"/{changes,work,root}
  (
    echo $BASHPID >"$cgroup/cgroup.procs"
    exec unshare --pid --mount --uts --ipc --cgroup --fork --kill-child bash "$0" "$@" >&2
  ) &
  echo $!
  cat >/dev/null
  pkill -KILL --parent $! || kill -KILL $! || true
  wait
  exec find "$cgroup" -depth -type d -delete
fi
mount -t overlay machine -o "lowerdir=$layers,upperdir=$folder/changes,workdir=$folder/work" "$folder/root"
cd "$folder/root"
mount --bind "$home" root
basename "$folder" >etc/hostname
rm -f etc/resolv.conf

# The kernel is shared, so the machine must not configure it.
for unit in systemd-{sysctl,binfmt,modules-load,remount-fs,random-seed,firstboot,pstore}.service console-getty.service fstrim.timer \
  systemd-journald-audit.socket proc-sys-fs-binfmt_misc.automount sys-kernel-{debug,tracing,config}.mount sys-fs-fuse-connections.mount; do
  ln -sf /dev/null "etc/systemd/system/$unit"
done
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sys sys
mount -t cgroup2 cgroup sys/fs/cgroup
mount -t tmpfs -o mode=755 dev dev
cp -a /dev/{null,zero,full,random,urandom,tty,fuse} dev
ln -s pts/ptmx dev/ptmx # PrivateDevices= needs it

mkdir -p .old
pivot_root . .old
cd /
PATH=/usr/sbin:/usr/bin
umount -l /.old
mount --make-rshared /
dropped=-sys_time,-sys_module,-sys_boot,-sys_rawio,-audit_control,-audit_read,-syslog,-mac_admin,-wake_alarm,-bpf
exec env -i container=test setpriv --bounding-set $dropped /lib/systemd/systemd
