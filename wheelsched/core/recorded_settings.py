"""The settings that a worker's node records in its data directory, so that a stand-in can use them.

They hold only for that very directory. A node in a copy would write to the original's buckets, under the original's identity.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import msgspec

from wheelsched.core.data_dirs import DATABASE_FOLDER, PRIVATE_FOLDER, SETTINGS_FILE


class DirectoryFingerprint(msgspec.Struct, frozen=True):
    """What tells a directory from its copies. Copied files get other inodes, and a mounted snapshot is another file system.

    A clone of a whole disk differs only in its machine. `boot_id` identifies that in all of its containers, and `machine_id` after a
    reboot. Each is empty if the system lacks it.
    """

    path: bytes
    file_system_id: int
    inodes: tuple[int, ...]
    boot_id: bytes
    machine_id: bytes

    @classmethod
    def read(cls, data_dir: str) -> DirectoryFingerprint:
        """Return the directory's present identity. Raise `OSError` if it has no database."""
        return cls(
            os.fsencode(os.path.realpath(data_dir)),
            os.statvfs(data_dir).f_fsid,
            tuple(os.stat(os.path.join(data_dir, name)).st_ino for name in (PRIVATE_FOLDER, DATABASE_FOLDER)),
            _read_id("/proc/sys/kernel/random/boot_id"),
            _read_id("/etc/machine-id"),
        )

    def matches(self, other: DirectoryFingerprint) -> bool:
        is_same_machine = (bool(self.boot_id) and self.boot_id == other.boot_id) or self.machine_id == other.machine_id
        return is_same_machine and (self.path, self.file_system_id, self.inodes) == (other.path, other.file_system_id, other.inodes)


class RecordedSettings(msgspec.Struct, frozen=True):
    """`variables` are the node's `WHEELSCHED_` settings, and `format` is the newest data format that it offered."""

    identity: DirectoryFingerprint
    variables: dict[str, bytes]
    working_dir: bytes
    format: int


def read_recorded_settings(data_dir: str) -> RecordedSettings | None:
    """Return the settings that this user's worker has recorded in this very directory, or None if there are none."""
    with suppress(OSError, msgspec.DecodeError), open(os.path.join(data_dir, SETTINGS_FILE), "rb") as file:
        if os.fstat(file.fileno()).st_uid == os.geteuid():  # Root's node would leave files that the worker cannot open.
            recorded = msgspec.json.decode(file.read(), type=RecordedSettings)
            if recorded.identity.matches(DirectoryFingerprint.read(data_dir)):
                return recorded
    return None


def delete_recorded_settings(data_dir: Path) -> None:
    """Keep stand-ins out of a directory until a worker has run there again."""
    with suppress(OSError):  # Most directories have no such file.
        (data_dir / SETTINGS_FILE).unlink()


def _read_id(path: str) -> bytes:
    with suppress(OSError):
        return Path(path).read_bytes().strip()
    return b""
