"""Builds hints for inputs that have no lineage: materialize them, adopt them, or end their audit mode."""

from __future__ import annotations

from collections.abc import Iterable

from comity.node.client.problems import format_truncated_list
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import has_preview_version, list_effective_heads
from comity.node.derived_state.assets import format_local_asset_name
from comity.node.derived_state.filter_lists import list_lists_in_use
from comity.node.messages.escaping import quote_for_shell


def format_audit_mode_hint(core: CoalitionCore, asset: str) -> str:
    """Return advice for an input that lacks lineage because it is in audit mode, or `""` for any other input."""
    if not core.read_audit_mode().covers(asset):
        return ""
    name = quote_for_shell(format_local_asset_name(core, asset))
    return (
        "The asset is in audit mode, so its versions have no lineage. Start enforcing it with `comity"
        f" audit-mode end {name}`. Then materialize it again, or adopt its existing data with `comity adopt"
        f" {name}`."
    )


def format_missing_input_hint(
    core: CoalitionCore, asset: str, realm: str, partition: str = "", others: Iterable[str] = ()
) -> str:
    """Return advice on how to fix inputs that this node has no record of.

    The hint follows an error message that lists those inputs.
    """
    audit_hint = format_audit_mode_hint(core, asset)
    if audit_hint:
        return audit_hint
    known = [head.partition for head in list_effective_heads(core, asset, realm=realm)]
    if known:
        partition_list = format_truncated_list([repr(key) for key in known])
        command = f"comity adopt {quote_for_shell(format_local_asset_name(core, asset))}"
        advice = " Materialize the missing partition in a governed step first." if partition else ""
        if partition and core.record_set.epoch.find_asset_writer(asset) == core.identity.member:
            advice += f" If it was written before Comity, adopt it with `{command}`."
        return f"The known partitions are {partition_list}.{advice}"
    if has_preview_version(core, asset):
        return (
            "The asset was materialized only in a preview, which other environments cannot read."
            " Materialize it in production."
        )
    if core.record_set.epoch.find_asset_writer(asset) is None:
        return (
            "The member that writes this asset has left the coalition. Readmit that member, or use"
            " different inputs."
        )
    if core.record_set.epoch.find_asset_writer(asset) != core.identity.member:
        return (
            "Ask the member that writes this asset to start its node or to materialize the asset in a"
            " governed step."
        )
    if asset in list_lists_in_use(core):
        return (
            "Write the list with `comity.step` or a Dagster asset first. In a Dagster project, you can instead run"
            f" `comity adopt {quote_for_shell(format_local_asset_name(core, asset))}`. dbt can't write or adopt a list."
        )
    own_assets = [
        name
        for name in (asset, *others)
        if core.record_set.epoch.find_asset_writer(name) == core.identity.member
    ]
    name = quote_for_shell(",".join(format_local_asset_name(core, name) for name in own_assets))
    return (
        "Materialize the asset in a governed step first. In a Dagster or dbt project, you can instead adopt its"
        f" data, if it already exists, with `comity adopt {name}`."
    )
