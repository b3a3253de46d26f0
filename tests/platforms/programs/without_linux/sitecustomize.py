"""Removes what macOS lacks from each Python process that has this folder on its path. It cannot imitate the kernel's behaviour."""

import errno
import os
import select
import socket
import sys
import time

import psutil

# On macOS, psutil uses system calls. Here it needs /proc, which is not hidden under this name.
psutil.PROCFS_PATH = "/./proc"

for module, names in {
    os: "fdatasync posix_fallocate posix_fadvise sched_getaffinity sched_setaffinity sched_setscheduler SCHED_IDLE "
    "memfd_create pidfd_open eventfd pipe2 waitid O_DIRECT",
    select: "epoll POLLRDHUP",
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_INFO TCP_QUICKACK TCP_CORK SO_PEERCRED SO_PASSCRED",
    time: "CLOCK_BOOTTIME pthread_getcpuclockid",
}.items():
    for name in names.split():
        vars(module).pop(name, None)
if hasattr(os, "process_cpu_count"):  # On Linux, it calls sched_getaffinity.
    os.process_cpu_count = os.cpu_count


def hide_linux_path(path):
    if str(path).startswith(("/proc/", "/sys/")) or path == "/proc":
        raise FileNotFoundError(errno.ENOENT, "No such file or directory", str(path))


def hiding_linux_paths(function):
    return lambda path, *args, **kwargs: hide_linux_path(path) or function(path, *args, **kwargs)


sys.addaudithook(lambda event, arguments: event in ("open", "os.listdir", "os.scandir") and hide_linux_path(arguments[0]))
os.stat, os.readlink = hiding_linux_paths(os.stat), hiding_linux_paths(os.readlink)
