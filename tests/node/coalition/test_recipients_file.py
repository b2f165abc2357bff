"""Tests that `recipients.toml` is read as written, and that each mistake is reported with its line."""

import random
from contextlib import nullcontext

import pytest

from comity.node.client.recipient_schemas import FeedList
from comity.node.coalition.recipients_file import read_recipients
from comity.protocol.errors import ConfigError

FILE = """\
[rxco]
name = "RxCo Inc."
purpose = "pharmacy"
to = "sftp://plan@SFTP.rxco.example:22/inbound"
until = 2027-12-31
expect_every = "26h"

[[rxco.files]]
export = "exports/rx"
from = "postgresql://reader@db:5432/warehouse"
table = "feeds.rx"
lists = { "lists/opt_outs" = { table = "core.opt_outs", id = "member_id" } }
name = "ELIG_{date:%Y%m%d}.csv"
"""


def read(tmp_path, text):
    path = tmp_path / "recipients.toml"
    path.write_bytes(text.encode())
    return read_recipients(path, ["pharmacy"])


@pytest.mark.parametrize(
    "text", [FILE, "\ufeff" + FILE.replace("\n", "\r\n"), FILE.replace("2027-12-31", '"2027-12-31"')]
)
def test_entry_is_normalized(tmp_path, text):
    (entry,) = read(tmp_path, text)
    assert (entry.to, entry.until, entry.expect_every_s) == (
        "sftp://plan@sftp.rxco.example/inbound/",
        "2027-12-31",
        93_600,
    )
    assert entry.files[0].lists == [FeedList("lists/opt_outs", "core.opt_outs", "member_id")]


@pytest.mark.parametrize(
    ("old", "new", "line"),
    [
        ('"pharmacy"', '"pharmacie"', 3),
        ("plan@", "plan:hunter2@", 4),
        ("plan@", "", 4),
        ("/inbound", "/inbound/a.csv", 4),
        ("sftp://", "ftp://", 4),
        ("2027-12-31", '"31/12/2027"', 5),
        ("until", "untill", 5),
        ('"26h"', "26", 6),
        ("[[rxco.files]]", "[rxco.files]", 8),
        ("exports/rx", "exports/*", 9),
        ("reader@", "reader:hunter2@", 10),
        ("warehouse", "warehouse?password=hunter2", 10),
        ('table = "feeds.rx"', "", 10),
        (', id = "member_id"', "", 12),
        ("{date:%Y%m%d}", "{day}", 13),
        ("%Y%m%d", "YYYYMMDD", 13),
        ("ELIG_", "../ELIG_", 13),
        (".csv", ".xlsx", 13),
        (".csv", ".zip", 13),
        (".csv", ".csv.pgp", 13),
        ("{date:%Y%m%d}", "{sequence:4}", 13),
        ("{date:%Y%m%d}", "{time:%d}", 13),
        ('expect_every = "26h"', 'zip = "all.tar"', 6),
        ('expect_every = "26h"', 'manifest = "all.gz"', 6),
        ('expect_every = "26h"', 'manifest = "../all.sha256"', 6),
        ('expect_every = "26h"', 'manifest = "elig_{date:%Y%m%d}.csv"', 6),
        ('expect_every = "26h"', "first_sequence = 5", 6),
    ],
)
def test_mistake_is_reported_with_its_line_and_without_a_password(tmp_path, old, new, line):
    with pytest.raises(ConfigError, match=f"recipients.toml:{line}: ") as caught:
        read(tmp_path, FILE.replace(old, new))
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    ("changes", "line"), [({"/inbound": "/inbound/sub"}, 17), ({"/inbound": "/other", "core.": "old."}, 25)]
)
def test_recipients_cannot_share_a_location_or_disagree_about_a_list(tmp_path, changes, line):
    second = FILE.replace("[rxco", "[fitco")
    for old, new in changes.items():
        second = second.replace(old, new)
    with pytest.raises(ConfigError, match=f"recipients.toml:{line}: "):
        read(tmp_path, FILE + second)


@pytest.mark.parametrize(
    ("first", "second", "collides"),
    [
        ("a_{date}.csv", "a_{date:%Y-%m-%d}.csv", True),
        ("a_{date:%m%d}.csv", "A_{date:%d%m}.csv", True),
        ("a_{sequence}.csv", "a_{sequence}2.csv", True),
        ("a_{sequence:03}.csv", "a_250.csv", True),
        ("a_{timestamp}.csv", "a_{sequence}.csv", True),
        ("a_{date:%Y%m%d}1.csv", "a_{date:%Y%m%d}2.csv", False),
        ("a_{sequence}.csv", "a_b_{sequence}.csv", False),
        ("a.{time}.csv", "ab{time}.csv", False),
    ],
)
def test_names_that_can_be_equal_are_refused(tmp_path, first, second, collides):
    name = "ELIG_{date:%Y%m%d}.csv"
    other = FILE[FILE.index("[[") :].replace("exports/rx", "exports/other").replace(name, second)
    with pytest.raises(ConfigError, match=r"recipients\.toml:19: ") if collides else nullcontext():
        read(tmp_path, FILE.replace(name, first) + other)


def test_value_of_any_type_is_read_or_reported(tmp_path):
    values = [
        "1",
        "true",
        "[]",
        "[1]",
        "{}",
        "{ a = 1 }",
        '""',
        '"~nobody-here/x"',
        '"\\u0000"',
        "2027-01-01T00:00:00",
    ]
    generator = random.Random(132)
    lines = FILE.splitlines()
    reported = 0
    for _ in range(150):
        number = generator.choice([number for number, line in enumerate(lines) if "=" in line])
        changed = f"{lines[number].partition('=')[0]}= {generator.choice(values)}"
        try:
            read(tmp_path, "\n".join([*lines[:number], changed, *lines[number + 1 :]]))
        except ConfigError:
            reported += 1
    assert reported > 100
