"""Makes chosen processes believe that their machine has been suspended, by moving their clocks. It needs a C compiler."""

import os
import subprocess

# The size of a file is the number of seconds slept, so that all processes see a change at the same moment.
_SOURCE = r"""
#include <errno.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (syscall(SYS_clock_gettime, clock, time)) return -1;
    if (clock == CLOCK_REALTIME || clock == CLOCK_BOOTTIME || (MONOTONIC_COUNTS && clock != CLOCK_PROCESS_CPUTIME_ID)) {
        int earlier_errno = errno;
        struct stat slept;
        if (stat(SLEPT_FILE, &slept) == 0) time->tv_sec += slept.st_size;
        errno = earlier_errno;
    }
    return 0;
}
"""


class Suspension:
    """As on Linux, the wall clock and CLOCK_BOOTTIME count the sleep, whereas CLOCK_MONOTONIC and waits in progress do not."""

    def __init__(self, folder):
        self._folder = folder
        self._file = folder / "slept"
        self._file.touch()

    def variables(self, *, monotonic_counts=False):
        """Return the environment for a process that takes part. With `monotonic_counts`, all its clocks count the sleep."""
        library = self._folder / f"suspension-{int(monotonic_counts)}.so"
        if not library.exists():
            macros = (f'-DSLEPT_FILE="{self._file}"', f"-DMONOTONIC_COUNTS={int(monotonic_counts)}")
            subprocess.run(["cc", "-shared", "-fPIC", *macros, "-xc", "-", "-o", library], input=_SOURCE, text=True, check=True)
        # A sanitizer's library must stay first.
        return {"LD_PRELOAD": f"{os.environ.get('LD_PRELOAD', '')} {library}".strip()}

    def sleep(self, seconds):
        os.truncate(self._file, self._file.stat().st_size + seconds)
