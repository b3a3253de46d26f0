"""Lets a process that survives SIGHUP go on writing after its terminal has been closed."""

from __future__ import annotations

import os
from typing import Final

_OUTPUTS: Final = (1, 2)


class OutputTerminals:
    """Those of standard output and standard error that are terminals."""

    def __init__(self) -> None:
        self._descriptors = [descriptor for descriptor in _OUTPUTS if os.isatty(descriptor)]

    def drop_closed(self) -> None:
        """Redirect each one whose terminal is gone to the null device, because the next write would fail."""
        for descriptor in [each for each in self._descriptors if not os.isatty(each)]:
            self._descriptors.remove(descriptor)
            nowhere = os.open(os.devnull, os.O_WRONLY)
            os.dup2(nowhere, descriptor)
            os.close(nowhere)
