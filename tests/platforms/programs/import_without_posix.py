"""Import the modules named in the arguments as on Windows, and print each failure."""

import importlib
import os
import select
import signal
import socket
import sys
import time
import types

import django
from django.conf import settings

POSIX_MODULES = "fcntl grp pty pwd resource syslog termios tty uvloop"
POSIX_NAMES = {
    os: "EX_TEMPFAIL O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK WNOHANG chown fchmod fchown fdatasync fork getegid geteuid getgid getpgid "
    "getsid getuid killpg nice pread pwrite register_at_fork sched_getaffinity sched_yield setsid statvfs sysconf uname",
    select: "POLLERR POLLHUP POLLIN POLLOUT POLLRDHUP epoll poll",
    signal: "SIGALRM SIGCHLD SIGCONT SIGHUP SIGKILL SIGPIPE SIGQUIT SIGSTOP SIGURG SIGUSR1 SIGUSR2 SIGWINCH pthread_kill pthread_sigmask",
    socket: "AF_UNIX MSG_DONTWAIT SCM_CREDENTIALS SOL_TCP SO_PASSCRED SO_REUSEPORT TCP_INFO TCP_USER_TIMEOUT CMSG_SPACE",
    time: "CLOCK_BOOTTIME CLOCK_MONOTONIC clock_gettime clock_gettime_ns tzset",
}

# The first pass loads the libraries, which need the real platform.
settings.configure(INSTALLED_APPS=["wheelsched.django"])
django.setup()
for name in sys.argv[1:]:
    importlib.import_module(name)
for name in [name for name in sys.modules if name.startswith("wheelsched")]:
    del sys.modules[name]

sys.platform = "win32"
sys.modules.update(dict.fromkeys(POSIX_MODULES.split()))
sys.modules["msvcrt"] = types.ModuleType("msvcrt")
for module, names in POSIX_NAMES.items():
    for name in names.split():
        vars(module).pop(name, None)
for name in sys.argv[1:]:
    try:
        importlib.import_module(name)
    except Exception as error:
        print(f"{name}: {error!r}")
