"""The columns of versions that policies have come to withhold since the versions were made.

A version stays as it was made when the policies of its coalition become stricter. Its writer makes it again, and nobody
reads such a column in the meantime. Everybody who holds the lineage of a version finds the same columns.

Spec: docs/spec/policy.md section 8.1.
"""

from __future__ import annotations

from comity.attestation.authority.credentials import Chain
from comity.attestation.judgement.case import Governance, Grants
from comity.attestation.judgement.claims import columns_outside
from comity.attestation.judgement.following import labels_of
from comity.attestation.machines.gathering import chain_of
from comity.attestation.machines.holdings import Holdings
from comity.attestation.policy.engine import (
    CodeFacts,
    ColumnFacts,
    ContextFacts,
    PolicyFault,
    PolicyRequest,
    evaluate,
)
from comity.protocol.editions import Edition
from comity.protocol.execution import Actuation, Intent, Permit
from comity.protocol.governance_state import GovernanceState
from comity.protocol.verified import VerifiedRecord


def columns_withheld(
    holdings: Holdings, governance: Governance, made: VerifiedRecord[Actuation]
) -> tuple[str, ...]:
    """The columns of a version that policies withhold, and that those of its time did not withhold.

    The rules see the step that made the version, its purpose and its governance state. Approvals, reviews, a ticket and
    fresh evidence are supposed: whoever makes the version again can bring them.

    Args:
        governance: the governance in force, or that of a draft.

    Returns:
        The names in the order of the version. Empty if the version was made under the same policies.
    """
    permit = holdings.get(made.body.permit, Permit)
    intent = holdings.get(made.body.intent, Intent)
    state = made.header.governance
    if not made.body.content.columns or state is None or intent is None:
        return ()
    epoch = holdings.epochs.get(permit.body.epoch) if permit is not None else None
    if epoch is not None and set(epoch.body.policies) == {bundle.digest for bundle in governance.bundles}:
        return ()
    found = _withheld(holdings, governance, made, intent, state)
    before = holdings.governance_at(epoch) if found and epoch is not None else None
    if before is not None:
        # The rules may read facts that are not known here. Then both policies withhold the column, and the same step
        # would get it again.
        found -= _withheld(holdings, before, made, intent, state)
    return tuple(name for name in made.body.content.columns if name in found)


def _withheld(
    holdings: Holdings,
    governance: Governance,
    made: VerifiedRecord[Actuation],
    intent: VerifiedRecord[Intent],
    state: GovernanceState,
) -> set[str]:
    """The columns of a version that any policy of a governance withholds."""
    asset, columns, purpose = made.body.asset, made.body.content.columns, state.purpose
    links = tuple(chain_of(intent.body.credential, holdings))
    chain = Chain(links) if links else None
    labels = labels_of(governance, state.column_classes, columns, asset)
    classes = tuple(sorted(each.name for each in governance.taxonomy.classes))
    code = CodeFacts(authors=intent.body.code.authors, reviewers=intent.body.code.reviewers)
    if governance.edition >= Edition.FOURTH:
        code = Grants(reviews=frozenset((name, "") for name in classes)).reviewed(made.member, state.owners)
    found: set[str] = set()
    for bundle in governance.bundles if governance.governs(asset) else ():
        rule, needed = bundle.rule_for(asset), bundle.columns_of(purpose)
        classed = {each.name: each.column_class for each in rule.columns} if rule is not None else {}
        outcome = evaluate(
            bundle.rules,
            PolicyRequest(
                subject=intent.body.requester,
                member=made.member,
                kind=chain.own.subject_kind if chain is not None else "automation",
                classes=state.authority_classes,
                class_parents={c.name: c.within for c in governance.taxonomy.classes if c.within is not None},
                asset=asset,
                writer=made.member,
                realm=state.realm,
                data_classes=(rule.data_class,) if rule is not None else state.data_classes,
                rows_by=rule.rows_by if rule is not None else "",
                columns=tuple(
                    ColumnFacts(
                        each, classed.get(each, ""), each in needed, () if each in classed else labels[each]
                    )
                    for each in columns
                ),
                delegators=tuple(link.body.subject for link in links[1:]),
                context=ContextFacts(
                    purpose=purpose,
                    tier=state.tier,
                    fresh=True,
                    weight=state.weight,
                    ticket=True,
                    approvals=classes,
                    input_classes=state.data_classes,
                    input_owners=state.owners,
                    solo=governance.epoch.is_solo,
                    code=code,
                ),
            ),
        )
        if not isinstance(outcome, PolicyFault):
            found.update(columns_outside(outcome.extent, columns))
    return found
