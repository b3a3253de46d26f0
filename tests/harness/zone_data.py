"""Writes other versions of the time zone database to disk, to simulate an upgrade of tzdata."""

from __future__ import annotations

import shutil
from datetime import UTC, datetime, timedelta
from importlib.resources import files
from pathlib import Path
from typing import Final
from zoneinfo import ZoneInfo

from wheelsched.cron import ZoneData

_PACKAGE: Final = Path(str(files("tzdata"))) / "zoneinfo"
_ZONES: Final = ("Europe/Berlin", "Europe/Paris", "Asia/Tokyo", "UTC")
_OLD_RELEASE: Final = Path(__file__).with_name("tzdata-2026a")
# From November 2026 to January 2027, later releases put Casablanca's local times an hour later, and Vancouver's an hour earlier.
CHANGED_ZONES: Final = ("Africa/Casablanca", "America/Vancouver")


def zone_data(folder: Path, version: str, **replaced: str) -> Path:
    """Write a small time zone database with this version, and return its folder.

    An argument such as `Berlin="Asia/Tokyo"` gives a zone another zone's rules. The index is written last, because nodes detect a new
    version from it.
    """
    folder.mkdir(exist_ok=True)
    installed = ZoneData.of_package().version
    index = (_PACKAGE / "tzdata.zi").read_text().replace(f"# version {installed}", f"# version {version}", 1)
    for name in _ZONES:
        (folder / name).parent.mkdir(exist_ok=True)
        shutil.copy(_PACKAGE / replaced.get(name.split("/")[-1], name), folder / name)
    (folder / "tzdata.zi").write_text(index)
    return folder


def real_release(folder: Path, *, is_old: bool) -> Path:
    """Write `CHANGED_ZONES` and UTC as tzdata 2026.1 or the installed release has them, and return the folder."""
    for name in (*CHANGED_ZONES, "UTC"):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy((_OLD_RELEASE if is_old and name != "UTC" else _PACKAGE) / name, folder / name)
    version = "2026a" if is_old else ZoneData.of_package().version
    (folder / "tzdata.zi").write_text(f"# version {version}\n" + "".join(f"Z {name}\n" for name in (*CHANGED_ZONES, "UTC")))
    return folder


class ZoneUpgrades:
    """A time zone database that can be upgraded repeatedly. In every second version, Berlin has Tokyo's rules.

    `schedules` has request bodies by name. These schedules are next due in half a year, so they never fire during a test.
    """

    def __init__(self, folder: Path, queue: str, count: int = 24) -> None:
        self._folder = folder
        self._number = 0
        self._day = datetime.now(UTC).replace(hour=9, minute=0, second=0, microsecond=0, tzinfo=None) + timedelta(days=180)
        cron = f"0 9 {self._day.day} {self._day.month} *"
        body = {"cron": cron, "time_zone": "Europe/Berlin", "job_template": {"queue": queue}}
        self.schedules = {f"yearly-{number}": body for number in range(count)}
        self.upgrade()

    def upgrade(self) -> str:
        """Install the next version, and return its name."""
        self._number += 1
        zone_data(self._folder, self.version, **({} if self._number % 2 else {"Berlin": "Asia/Tokyo"}))
        return self.version

    @property
    def version(self) -> str:
        return f"{2098 + self._number}a"

    @property
    def next_run_at_ms(self) -> int:
        """When every schedule is next due, according to the latest version."""
        clock = ZoneInfo("Europe/Berlin" if self._number % 2 else "Asia/Tokyo")
        return round(self._day.replace(tzinfo=clock).timestamp() * 1000)
