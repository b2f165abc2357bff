"""Names versions in the answers to reads that are not admitted."""

from __future__ import annotations

from comity.node.client.forms import ReadAnswer, TermForm
from comity.node.core.core import Core
from comity.node.messages.escaping import named
from comity.protocol.execution import Actuation, RunReference, Start
from comity.protocol.toml_values import date_of
from comity.protocol.verified import AnyRecord


def version_words(core: Core, made: AnyRecord) -> str:
    """Name a version by its generation, its time and the run that made it. No record says where its file lies."""
    run = run_of(core, made)
    step = f", step {named(run.step)}" if run.step else ""
    body: Actuation = made.body
    by = f"run {named(run.run)} of {named(run.orchestrator)}{step}"
    return f"generation {body.generation}, made {date_of(made.header.at)} by {by}"


def whereabouts(core: Core, found: AnyRecord, wanted: AnyRecord) -> str:
    """The end of the sentence that says that one version was found and another one is wanted."""
    if wanted.member != core.identity.member:
        return ""
    is_newer = found.member == wanted.member and found.body.generation > wanted.body.generation
    if is_newer and any(each.backup <= found.header.at <= each.at for each in core.restored.read()):
        return ". This node was restored from a backup that is older than these bytes: make the asset again"
    # Two programs may make one asset, each in a folder of its own.
    return ", and lies where that run writes"


def run_of(core: Core, made: AnyRecord) -> RunReference:
    """The run that made a version: the one that began the work. It may continue the run of the intent."""
    started = core.holdings.get(made.body.start, Start)
    return started.body.run if started is not None else RunReference(orchestrator="", run="")


def of_another(made: Actuation, asset: str, partition: str) -> ReadAnswer:
    """The answer for genuine bytes of another asset or partition."""
    wanted, found = slot_words(asset, partition), slot_words(made.asset, made.partition)
    parameters: dict[str, int | str] = {"asset": asset, "made": made.asset}
    if made.partition or partition:
        parameters |= {"partition": partition, "made_partition": made.partition}
    message = f"these are the genuine bytes of {found}, not of {wanted}"
    return ReadAnswer(admitted=False, causes=[TermForm("lineage_of_another", parameters, message=message)])


def slot_words(asset: str, partition: str) -> str:
    return f"partition {partition} of {asset}" if partition else asset
