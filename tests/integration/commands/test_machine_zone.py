"""The zone in which a crontab is read, on machines whose /etc is a folder of the test."""

import os
import subprocess
import sys
from importlib.resources import files

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.linux]

UNSHARE = ["unshare", *(["--map-root-user"] if os.geteuid() else []), "--mount"]
PROGRAM = """
from wheelsched.commands.machine_zone import machine_zone
from wheelsched.cron import ZoneData

print(machine_zone(ZoneData.of_package()))
"""


@pytest.fixture
def zone_with(tmp_path):
    def run(*, link, rules, timezone=None, alias=None):
        """Return the last line of output if /etc/localtime leads to the name `link`, whose file has the rules of the zone `rules`."""
        (etc := tmp_path / "etc").mkdir()
        (target := tmp_path / "zoneinfo" / link).parent.mkdir(parents=True)
        target.write_bytes(files("tzdata.zoneinfo").joinpath(rules).read_bytes())
        if alias:
            (tmp_path / "zoneinfo" / alias).symlink_to(target)
        (etc / "localtime").symlink_to(tmp_path / "zoneinfo" / (alias or link))
        if timezone:
            (etc / "timezone").write_text(f"{timezone}\n")
        command = [*UNSHARE, "sh", "-ec", 'unset TZ; mount --bind "$0" /etc; exec "$@"', etc, sys.executable, "-c", PROGRAM]
        return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False).stdout.splitlines()[-1]

    return run


def test_a_container_with_the_hosts_two_files_has_the_hosts_zone(zone_with):
    assert zone_with(link="Etc/UTC", rules="Europe/Berlin", timezone="Europe/Berlin") == "Europe/Berlin"


def test_a_stale_name_in_etc_timezone_is_ignored(zone_with):
    assert zone_with(link="Asia/Tokyo", rules="Asia/Tokyo", timezone="Europe/Berlin") == "Asia/Tokyo"


def test_a_link_to_an_alias_gives_the_zones_own_name(zone_with):
    assert zone_with(link="Asia/Tokyo", rules="Asia/Tokyo", alias="Japan", timezone="Japan") == "Asia/Tokyo"


def test_a_name_that_contradicts_the_local_time_is_not_used(zone_with):
    assert "give it with --zone" in zone_with(link="Etc/UTC", rules="Asia/Tokyo")
