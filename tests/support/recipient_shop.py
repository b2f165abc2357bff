"""A node from `comity init` whose project has a `recipients.toml`, for tests of recipients."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from comity.node.client.recipient_client import fetch_recipients
from comity.node.client.recipient_schemas import RecipientsResponse
from command_line import run_comity
from export_shop import ExportShop

PURPOSES = ("operations", "pharmacy", "coaching")
PLAIN = 'keep = ["id", "region"]'
PSEUDONYMIZED = 'keep = ["region"]\npseudonymize = ["id"]'


def build_entry(key: str, export: str, purpose: str = "pharmacy", more: str = "", to: str = "") -> str:
    """Return a recipient that gets one export in the directory `out/KEY`. `more` has further lines for the entry."""
    return (
        f'[{key}]\nname = "{key.title()} Inc."\npurpose = "{purpose}"\nto = "{to or f"out/{key}"}"\n{more}\n'
        f'[[{key}.files]]\nexport = "exports/{export}"\nfrom = "customers.csv"\nname = "{export}_{{date}}.csv"\n'
    )


def write_policy(exports: dict[str, str]) -> None:
    """Write a closed policy that has an entry with the given settings for each export."""
    purposes = "".join(f'[[purposes]]\nname = "{name}"\n' for name in PURPOSES)
    entries = "".join(
        f'[[assets]]\npattern = "*/exports/{name}"\ndata_class = "outgoing"\n{settings}\n'
        for name, settings in exports.items()
    )
    Path("comity/policy.toml").write_text(
        f'name = "main"\nrules = "policy.cedar"\nclosed = ["outgoing"]\n{purposes}'
        f'[column_classes]\npersonal = ["*email"]\n{entries}[[assets]]\npattern = "*/**"\ndata_class = "internal"\n'
    )


def start_project(shop: ExportShop, exports: dict[str, str], recipients: str = "") -> None:
    """Replace the shop's node with a new one, and publish a policy for `exports` together with `recipients`."""
    shop.node.home = shop.harness.directory / "own"
    run_comity("init", shop.node.name, "--home", shop.node.home)
    shop.harness.start(shop.node)
    write_policy(exports)
    publish(shop, recipients, "--accept-loss")


def publish(shop: ExportShop, recipients: str, *options: str, status: int = 0) -> Any:
    Path("comity/recipients.toml").write_text(recipients)
    result = shop.node.comity("policy", "publish", "--yes", *options, status=status)
    for each in read_recipients(shop).recipients:
        if each.entry.to.startswith("/"):
            Path(each.entry.to).mkdir(parents=True, exist_ok=True)
    return result


def read_recipients(shop: ExportShop) -> RecipientsResponse:
    return fetch_recipients(shop.node.reader())
