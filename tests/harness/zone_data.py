"""Time-zone data of another version, as an upgrade of tzdata would bring it."""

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


def zone_data(folder: Path, version: str, **replaced: str) -> Path:
    """Write a tree with a version of its own, some of its zones being others: `Berlin="Asia/Tokyo"`. The index comes last, as it tells
    nodes that there is something new."""
    folder.mkdir(exist_ok=True)
    installed = ZoneData.of_package().version
    index = (_PACKAGE / "tzdata.zi").read_text().replace(f"# version {installed}", f"# version {version}", 1)
    for name in _ZONES:
        (folder / name).parent.mkdir(exist_ok=True)
        shutil.copy(_PACKAGE / replaced.get(name.split("/")[-1], name), folder / name)
    (folder / "tzdata.zi").write_text(index)
    return folder


class ZoneUpgrades:
    """A tree that is upgraded again and again: in every other version Berlin has Tokyo's clock. `schedules`: bodies by name, each of one
    run half a year from now, so that they only wait."""

    def __init__(self, folder: Path, queue: str, count: int = 24) -> None:
        self._folder = folder
        self._number = 0
        self._day = datetime.now(UTC).replace(hour=9, minute=0, second=0, microsecond=0, tzinfo=None) + timedelta(days=180)
        cron = f"0 9 {self._day.day} {self._day.month} *"
        body = {"cron": cron, "time_zone": "Europe/Berlin", "job_template": {"queue": queue}}
        self.schedules = {f"yearly-{number}": body for number in range(count)}
        self.upgrade()

    def upgrade(self) -> str:
        """Install the next version; its name."""
        self._number += 1
        zone_data(self._folder, self.version, **({} if self._number % 2 else {"Berlin": "Asia/Tokyo"}))
        return self.version

    @property
    def version(self) -> str:
        return f"{2098 + self._number}a"

    @property
    def next_run_at_ms(self) -> int:
        """Of every schedule, by the version installed last."""
        clock = ZoneInfo("Europe/Berlin" if self._number % 2 else "Asia/Tokyo")
        return round(self._day.replace(tzinfo=clock).timestamp() * 1000)
