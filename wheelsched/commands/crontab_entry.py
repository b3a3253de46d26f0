"""One line of a crontab, and the shell, user, directory and variables that crontab(5) gives its command."""

from __future__ import annotations

import os
import pwd
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from wheelsched.commands.launcher import Invocation, UnixIdentity

_SHELL: Final = "/bin/sh"
_PATH: Final = "/usr/bin:/bin"


@dataclass(frozen=True, slots=True, repr=False)
class CrontabEntry:
    """What a line runs. `variables` are those that the file declares above it."""

    command: str
    stdin: str
    user: str | None
    variables: Mapping[str, str]

    def account(self) -> pwd.struct_passwd | None:
        """Return the account to run as, or None if that is the worker's and has no name. Raise LookupError if it cannot be used."""
        try:
            account = pwd.getpwuid(os.geteuid()) if self.user is None else pwd.getpwnam(self.user)
        except KeyError:
            if self.user is None:
                return None
            raise LookupError(f"this machine has no user {self.user}; create the user, or correct the line") from None
        if os.geteuid() not in (0, account.pw_uid):
            raise LookupError(f"only root can run a command as {self.user}; start the worker as root or as that user")
        return account

    def invocation(self, inherited: Mapping[str, str]) -> Invocation:
        """Return how to start the command. This may block, because accounts and home directories can be on the network."""
        account, identity = self.account(), None
        if account is not None and account.pw_uid != os.geteuid():
            identity = UnixIdentity(account.pw_uid, account.pw_gid, os.getgrouplist(account.pw_name, account.pw_gid))
            inherited = {"USER": account.pw_name}
        variables = {"PATH": _PATH, "HOME": "/", **inherited, "SHELL": _SHELL}
        if account is None:
            variables |= self.variables
        else:
            variables |= {"HOME": account.pw_dir, **self.variables, "LOGNAME": account.pw_name}
        # System accounts often have no home. But a command must not run elsewhere if the directory that the file names is missing.
        has_home = "HOME" in self.variables or os.path.isdir(variables["HOME"])
        directory = variables["HOME"] if has_home else "/"
        # Cron removes the backslash that escapes another. The importer keeps both, and its names depend on that.
        command = self.command.replace("\\\\", "\\")
        return Invocation([variables["SHELL"], "-c", command], variables, self.stdin.encode(), directory, identity)
