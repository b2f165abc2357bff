"""Tests `min_rows` and the limit on an export's shrinkage, with a real node."""

import re
from dataclasses import replace
from pathlib import Path

import pytest

from comity.node.client.recipient_client import publish_recipients
from comity.node.client.recipient_schemas import Feed, RecipientEntry, RecipientsRequest
from export_shop import find_advised_options, read_sent_rows

pytestmark = pytest.mark.slow
FEED = Feed("exports/vendor", "customers.csv", "a.csv")


def write_source(rows):
    Path("customers.csv").write_text("id,region\n" + "".join(f"{number},north\n" for number in range(rows)))


def publish(shop, **settings):
    Path("out").mkdir(exist_ok=True)
    entry = RecipientEntry("rx", "Rx", "study", f"{Path('out').resolve()}/", [replace(FEED, **settings)])
    publish_recipients(shop.node.reader(), RecipientsRequest([entry]))


def send(shop, rows, *options, status=0):
    write_source(rows)
    return shop.node.comity("export", "--recipient", "rx", *options, status=status)["feeds"][0]


def require_refused(shop, rows):
    """Check that both a dry run and a real run are refused, and return the result of the real one."""
    before = {path: path.read_bytes() for path in Path("out").iterdir()}
    for options in (["--dry-run"], []):
        result = send(shop, rows, *options, status=1)
        assert result["error"]["code"] == "export_not_sendable"
    assert before == {path: path.read_bytes() for path in Path("out").iterdir()}
    return result


def test_feed_may_lose_a_quarter_or_50_rows_by_default_and_the_advised_option_sends_more(shop):
    shop.start()
    publish(shop)
    send(shop, 400)
    require_refused(shop, 299)
    assert shop.list_refusal_codes(to="out/other.csv") == ["export_not_sendable"]
    send(shop, 300)

    (option,) = find_advised_options(require_refused(shop, 52))
    send(shop, 52, *option)
    require_refused(shop, 1)
    send(shop, 2)


def test_entry_sets_its_own_limits(shop):
    shop.start()
    publish(shop, min_rows=5, max_shrink=0, allow_empty=True)
    require_refused(shop, 0)
    message = require_refused(shop, 4)["error"]["message"]
    publish(shop, min_rows=int(re.search(r"`min_rows = (\d+)`", message)[1]), max_shrink=0)
    send(shop, 4)
    send(shop, 200)
    require_refused(shop, 199)
    publish(shop, max_shrink=100)
    send(shop, 1)
    require_refused(shop, 0)


def test_single_export_has_only_the_limits_that_it_passes(shop):
    shop.start()
    write_source(400)
    shop.export()
    write_source(100)
    for limit in (["--max-shrink", "74%"], ["--min-rows", "101"]):
        report = shop.export(*limit, to="next.csv", status=1)
        (option,) = find_advised_options(report)
        shop.export(*option, "--dry-run", to="next.csv")
    shop.export("--max-shrink", "0.5", status=2)
    assert not Path("next.csv").exists()
    shop.export()
    assert len(read_sent_rows()["id"]) == 100
