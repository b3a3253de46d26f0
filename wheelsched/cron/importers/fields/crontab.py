"""What an import does with each part of a crontab."""

from __future__ import annotations

from typing import Final

from wheelsched.cron.importers.fields.table import FieldTable

TABLES: Final[tuple[FieldTable, ...]] = ()
