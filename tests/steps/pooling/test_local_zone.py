"""Tests detection of the default time zone for `comity offer`."""

import pytest

from comity.node.cli.running.offer import _detect_local_time_zone


@pytest.mark.parametrize(
    "folder", ["zoneinfo", "zoneinfo.default", "tz/2024a.1.0/zoneinfo", "zoneinfo/posix"]
)
def test_reads_the_zone_from_the_localtime_link(tmp_path, monkeypatch, folder):
    (tmp_path / "localtime").symlink_to(tmp_path / folder / "Europe/Berlin")
    monkeypatch.setenv("TZ", f":{tmp_path / 'localtime'}")
    assert _detect_local_time_zone() == "Europe/Berlin"
