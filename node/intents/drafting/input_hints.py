"""Words the advice for an input without lineage: materialize it, adopt it, or end its audit mode."""

from __future__ import annotations

from collections.abc import Iterable

from comity.node.client.problems import first_of
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import is_previewed, standing_heads
from comity.node.facts.assets import named_here
from comity.node.messages.escaping import word


def audit_mode_hint(core: CoalitionCore, asset: str) -> str:
    """Say what to do about an input whose versions have no lineage, because it is in audit mode. Empty if not."""
    if not core.observed().covers(asset):
        return ""
    name = word(named_here(core, asset))
    return (
        f"it is in audit mode, so its versions have no lineage. Enforce it first, with `comity audit-mode end {name}`."
        f" Then bring its data into lineage, with `comity adopt {name} --file FILE`, or materialize it again"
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
        first = "; materialize this one under governance first" if partition else ""
        return f"known partitions are {listed}{first}"
    if is_previewed(core, asset):
        return "it was materialized only in a preview, which nobody else reads: materialize it in production"
    if core.holdings.epoch.writer_of(asset) is None:
        return "its writer has left the coalition: have the members admit it again, or use other inputs"
    if core.holdings.epoch.writer_of(asset) != core.identity.member:
        return "start the node of its writer, or have the writer materialize it under governance"
    own = [name for name in (asset, *others) if core.holdings.epoch.writer_of(name) == core.identity.member]
    name = word(",".join(named_here(core, name) for name in own))
    return (
        "materialize it in a governed step first; a Dagster project can also bring its data in with `comity adopt"
        f" {name} --file FILE`"
    )
