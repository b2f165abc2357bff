"""Builds certifications of a partner's credential, and adds the seventh edition's vectors for them and for weights."""

from __future__ import annotations

from typing import Any

import msgspec

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.evaluation.certifications import CERTIFIED
from comity.protocol.bodies.execution import Observation
from comity.protocol.bodies.governance import AuthorityClass, Taxonomy
from lineage_scenarios import copy_execution_records, obtain_permit
from memory_coalition import INSTITUTE, NORTH, SOUTH, START


def extend_taxonomy(taxonomy: Taxonomy) -> Taxonomy:
    reserved = AuthorityClass("certified", 700_000, issuers=(NORTH,))
    return msgspec.structs.replace(taxonomy, classes=(*taxonomy.classes, reserved))


def sign_certification(signer, credential, name="certified", not_after=START + 3_600):
    body = Observation(NO_SALT, CERTIFIED, not_after=not_after, parameters={"class": name})
    return signer.create_record("observation", body, START, subject=(credential.id,), outcome="observed")


def add_vectors(builder: Any) -> None:
    """Add vectors for a reissued credential, and for a certification that is foreign, valid, and revoked."""
    coalition = builder.memory_coalition
    reader = coalition[INSTITUTE]
    holder = {"kind": "automation", "holder_key": "node/n1"}
    coalition.distribute_records(coalition[SOUTH].credential("automation/weighed", **holder))
    version = coalition[SOUTH].record_materialization(
        obtain_permit(
            coalition, coalition[SOUTH].intent("plain/weighed", who="automation/weighed", run="weighed")
        )
    )
    copy_execution_records(coalition, SOUTH, INSTITUTE)
    first = reader.credential("earlier", subject=f"spiffe://{INSTITUTE}/automation/recertified", **holder)
    credential = reader.credential("automation/recertified", previous=first.id, **holder)
    coalition.distribute_records(first, credential)

    def request_votes(run, *offered):
        intent = reader.intent("plain/certified", who="automation/recertified", inputs=(version.id,), run=run)
        builder.request_votes(intent, *offered)

    certification = sign_certification(coalition[NORTH].owner, credential)
    request_votes("foreign-certification", sign_certification(coalition[SOUTH].owner, credential))
    request_votes("certified", certification)
    coalition.distribute_records(coalition[NORTH].revoke(certification.id))
    request_votes("revoked-certification", certification)
