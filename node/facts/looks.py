"""The people who may see the rows of a result, and until when. Functions of the core.

Spec: docs/spec/policy.md section 8.3.
"""

from __future__ import annotations

from comity.attestation.machines.releasing import classes_for_version, recipients_waited_for
from comity.node.client.problems import Refused
from comity.node.core.core import Core
from comity.node.facts.assets import governance_in, named_here
from comity.node.facts.results import Made, Result, lacking_for, result_of, why_outdated
from comity.node.facts.revocations import credential_state
from comity.protocol.governance import Credential
from comity.protocol.verified import VerifiedRecord


def results_of(core: Core, made: Made) -> list[Result]:
    """The result for each recipient of an own version.

    Raises:
        Refused: `not_found`: the version is not a result of this organization.
    """
    recipients = recipients_waited_for(core.holdings, made) if made.member == core.identity.member else []
    if not recipients:
        said = f"version {made.body.generation} of {named_here(core, made.body.asset)} never waited for an approval"
        raise Refused("not_found", said, 404, "`comity release list` names the results that wait")
    return [result_of(core, made, to) for to in recipients]


def why_ended(core: Core, made: Made) -> str:
    """The reason why nobody may see the rows of a result any more; empty if an approver may."""
    results = [result_of(core, made, each.to, again=True) for each in results_of(core, made)]
    return why_outdated(core, made) or results[0].reason * all(each.state == "outdated" for each in results)


def classes_to_look(core: Core, made: Made, credential: VerifiedRecord[Credential]) -> list[str]:
    """The classes in which the holder of a credential may approve a result now. Without one, it sees no rows."""
    now = core.clock.now()
    if credential_state(core, credential, {}, now)["state"] != "in force" or core.holdings.sets_aside(
        credential.id
    ):
        return []
    lacks = (
        each
        for to in recipients_waited_for(core.holdings, made)
        for each in lacking_for(core, made, to).values()
    )
    held = classes_for_version(core.holdings, governance_in(core), credential.id, made, now)
    return sorted({name for each in lacks for name in each.each_version if name in held})
