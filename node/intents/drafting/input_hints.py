"""Words the advice for an input without lineage: materialize it, adopt it, or end its audit mode."""

from __future__ import annotations

from collections.abc import Iterable

from comity.node.client.problems import first_of
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import is_previewed, standing_heads
from comity.node.derived_state.assets import named_here
from comity.node.messages.escaping import word


def audit_mode_hint(core: CoalitionCore, asset: str) -> str:
    """Say what to do about an input whose versions have no lineage, because it is in audit mode. Empty if not."""
    if not core.read_audit_mode().covers(asset):
        return ""
    name = word(named_here(core, asset))
    return (
        "The asset is in audit mode, so its versions have no lineage. Start enforcing it with `comity"
        f" audit-mode end {name}`. Then materialize it again, or adopt its existing data with `comity adopt"
        f" {name} --file FILE`."
    )


def input_hint(
    core: CoalitionCore, asset: str, realm: str, partition: str = "", others: Iterable[str] = ()
) -> str:
    """Say what to do about inputs that are not known here. The message before this hint names them."""
    observed = audit_mode_hint(core, asset)
    if observed:
        return observed
    known = [head.partition for head in standing_heads(core, asset, realm=realm)]
    if known:
        listed = first_of([repr(key) for key in known])
        first = " Materialize the missing partition in a governed step first." if partition else ""
        return f"The known partitions are {listed}.{first}"
    if is_previewed(core, asset):
        return (
            "The asset was materialized only in a preview, which other environments cannot read."
            " Materialize it in production."
        )
    if core.holdings.epoch.writer_of(asset) is None:
        return (
            "The member that writes this asset has left the coalition. Readmit that member, or use"
            " different inputs."
        )
    if core.holdings.epoch.writer_of(asset) != core.identity.member:
        return (
            "Ask the member that writes this asset to start its node or to materialize the asset in a"
            " governed step."
        )
    own = [name for name in (asset, *others) if core.holdings.epoch.writer_of(name) == core.identity.member]
    name = word(",".join(named_here(core, name) for name in own))
    return (
        "Materialize the asset in a governed step first. In a Dagster project, you can instead adopt its"
        f" existing data with `comity adopt {name} --file FILE`."
    )
