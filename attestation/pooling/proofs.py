"""Verifies the proof of a pooled query by checking its records and then recomputing the pooled result.

Spec: docs/spec/proofs.md section 6.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import msgspec

from comity.attestation.bundles.offline import BundleReport, verify_bundle
from comity.attestation.bundles.roots import Roots
from comity.attestation.evaluation.claims import ReadableRecord, find_permitted_partition
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Permit
from comity.protocol.bodies.governance import Epoch, Policy
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.errors import VerificationError
from comity.protocol.exchange.bundle import decode_bundle
from comity.protocol.pooling.aggregates import SiteResponse
from comity.protocol.pooling.files import AggregatesFile, PooledProof
from comity.protocol.pooling.merging import PooledResult, pool_responses
from comity.protocol.pooling.records import (
    POOLED,
    SITE_RESPONSES,
    Offer,
    PooledQuery,
    build_query_asset_id,
    compute_terms_digest,
    parse_offer_id,
)
from comity.protocol.pooling.response_validation import decode_site_response
from comity.protocol.pooling.terms import TableTerms
from comity.protocol.serialization.body_decoding import DecodedRecord, try_decode_record
from comity.protocol.serialization.encoding import CanonicalStruct
from comity.protocol.serialization.kinds import KIND_BY_BODY_TYPE


@dataclass(frozen=True, slots=True)
class PooledReport:
    """The result of verifying the proof of a pooled query.

    Attributes:
        pooled: the query's combined result.
        version: the ID of that result's materialization record.
        cuts: for each site, the cutoff time (data cut) of its offered table, or 0 if there is none.
        omitted_sites: queried sites that the recorded result leaves out without reporting them as missing. In `pooled`,
            this is corrected by treating those sites as missing.
    """

    records: BundleReport
    question: DecodedRecord[PooledQuery]
    terms: TableTerms
    version: bytes
    pooled: PooledResult
    cuts: Mapping[str, int]
    omitted_sites: tuple[str, ...] = ()


def _require(condition: object, message: str) -> None:
    if not condition:
        raise VerificationError("pooling_wrong", message)


class _ProofRecords:
    """An index of the records in a pooled query proof's bundle, which must already be verified."""

    def __init__(self, data: bytes) -> None:
        self.bundle = decode_bundle(data)
        self._by_id = {record.id: record for record in (*self.bundle.epochs, *self.bundle.records)}
        questions = self.list_targets(PooledQuery)
        _require(len(questions) == 1, "a proof must contain exactly one pooled query")
        self.question = questions[0]

    def get[B: CanonicalStruct](self, record_id: bytes | None, body_type: type[B]) -> DecodedRecord[B]:
        record = try_decode_record(self._by_id.get(record_id or b""), body_type)
        if record is None:
            raise VerificationError(
                "pooling_wrong", f"the proof is missing a required {KIND_BY_BODY_TYPE[body_type]} record"
            )
        return record

    def list_targets[B: CanonicalStruct](self, body_type: type[B]) -> list[DecodedRecord[B]]:
        return list(
            filter(
                None,
                (try_decode_record(self._by_id.get(target), body_type) for target in self.bundle.targets),
            )
        )

    def find_version(self, member: str, kind: str) -> tuple[DecodedRecord[MaterializationRecord], Intent]:
        """Return the materialization record and intent for one member's output in the pooled query.

        `kind` selects the output: either a site's response or the query's combined result.
        """
        question = self.question
        asset = build_query_asset_id(member, kind, question.body.table, self.bundle.coalition, question.id)
        versions = [
            target
            for target in self.list_targets(MaterializationRecord)
            if (target.member, target.body.asset) == (member, asset)
        ]
        _require(len(versions) == 1, f"the proof must contain exactly one version of {asset}")
        intent = self.get(versions[0].body.intent, Intent).body
        _require(versions[0].header.outcome == "promoted", f"{asset} was discarded")
        _require(intent.code.digest == question.id, f"{asset} was permitted for a different query")
        _require(intent.purpose == question.body.purpose, f"{asset} was permitted for a different purpose")
        return versions[0], intent

    def find_site_offer(self, site: str) -> DecodedRecord[Offer]:
        """Return the offer under which `site` responded to the query."""
        return self.get(parse_offer_id(self.find_version(site, SITE_RESPONSES)[1].code.revision), Offer)

    def find_permitted_inputs(self, version: MaterializationRecord) -> frozenset[bytes]:
        """Return the input IDs that a quorum permitted for a version.

        The version's own record may list fewer inputs, because its writer controls that list.
        """
        intent = self.get(version.intent, Intent)
        permit = self.get(version.permit, Permit)
        records: dict[bytes, ReadableRecord] = {intent.id: intent, permit.id: permit}
        permitted = find_permitted_partition(version, records.get)
        return frozenset() if permitted is None else permitted.group.collect_input_ids()

    def find_terms_in_force(self, version: MaterializationRecord) -> TableTerms:
        """Return the policy's definition of the table that the pooled query reads.

        `version` is the materialization record of one of the query's outputs. Raise an error unless the definition was
        in force when that output was permitted.
        """
        epoch = self.get(self.get(version.permit, Permit).body.epoch, Epoch).body
        in_force = (record for record in self.bundle.records if record.header.body.digest in epoch.policies)
        tables = (terms for record in in_force for terms in self.get(record.id, Policy).body.tables)
        matching = [terms for terms in tables if compute_terms_digest(terms) == self.question.body.terms]
        _require(matching, f"the query's table definition was not active when {version.asset} was permitted")
        return matching[0]


def verify_pooled_proof(proof: PooledProof, roots: Roots, engines: Mapping[bytes, Edition]) -> PooledReport:
    """Verify the proof of a pooled query against trusted roots, and recompute its result.

    The numbers in the comments are those of the checks in the specification.

    Raises:
        `DecodeError`: if the bundle or a site response is malformed.
        `VerificationError`: as for `verify_bundle`, or with the reason `pooling_wrong`.
    """
    report = verify_bundle(proof.bundle, roots, engines)

    # 1. The proof is about exactly one query.
    records = _ProofRecords(proof.bundle)
    question = records.question

    # 2 and 3. The result was permitted for this query, under the table definition that the query specifies.
    version, intent = records.find_version(question.member, POOLED)
    terms = records.find_terms_in_force(version.body)

    # 4. The requester pooled the responses under the query's credential, and may query the table.
    _require(
        intent.credential == question.body.credential,
        "the site responses were pooled under a different credential",
    )
    _require(
        question.member in (terms.askers or (question.member,)),
        f"the table definition does not allow queries from {question.member}",
    )

    # 5. Each listed site was queried, and either responded or is missing.
    _require(
        {*proof.answers, *proof.missing} <= {*question.body.sites},
        "the proof lists a site that was not queried",
    )
    _require(
        proof.answers.keys().isdisjoint(proof.missing), "a site is listed as missing but also has a response"
    )

    # 6. The responses in the proof are the inputs that the requester recorded.
    inputs = {records.find_version(site, SITE_RESPONSES)[0].id for site in proof.answers}
    _require(
        inputs == set(version.body.inputs), "the pooled result was derived from different site responses"
    )

    # 5, continued. If the query fixes its sites, the proof accounts for all of them.
    omitted = tuple(sorted(set(question.body.sites).difference(proof.answers, proof.missing)))
    _require(
        not (omitted and question.body.fixed_sites),
        f"the proof omits {', '.join(omitted)}: every queried site must have a response or be listed as"
        " missing",
    )

    # 6, continued. A quorum permitted the same inputs. The requester could have signed any list on its own.
    _require(
        inputs == set(records.find_permitted_inputs(version.body)),
        "the site responses in the proof differ from those covered by the result's permit",
    )

    # 7 and 8. Each response is the one that its site signed, under an offer that allows the query.
    responses = {site: _verify_site_response(records, site, file) for site, file in proof.answers.items()}

    # 9. Merging the responses again gives the recorded result.
    pooled = pool_responses(terms, responses, proof.missing)
    result_file = AggregatesFile(msgspec.json.encode(pooled), proof.salt)
    recorded_digest = version.body.content.digest
    _require(
        result_file.digest == recorded_digest,
        "the site responses do not reproduce the aggregates that the requester recorded",
    )

    # The proof is valid. Build the report.
    if omitted:
        # An honest proof from release 0.5 or earlier can omit sites, but so can a tampered proof, so neither is
        # reported as exact.
        pooled = pool_responses(terms, responses, (*proof.missing, *omitted))
    cuts = {site: records.find_site_offer(site).body.cut for site in responses}
    return PooledReport(report, question, terms, version.id, pooled, cuts, omitted)


def _verify_site_response(records: _ProofRecords, site: str, file: AggregatesFile) -> SiteResponse:
    question = records.question
    version = records.find_version(site, SITE_RESPONSES)[0]
    offer = records.find_site_offer(site)
    _require(
        (offer.member, offer.body.terms) == (site, question.body.terms), f"{site} has not offered the table"
    )
    _require(
        question.member in (offer.body.askers or (question.member,)),
        f"the offer from {site} does not allow queries from this requester",
    )
    _require(not file.is_sealed, f"the response from {site} is sealed")
    _require(
        file.digest == version.body.content.digest,
        f"the response from {site} differs from the one that the site signed",
    )
    response = decode_site_response(file.content)
    min_group_size = max(records.find_terms_in_force(version.body).least_group, offer.body.least_group)
    _require(
        response.least_group >= min_group_size,
        f"the response from {site} uses a smaller minimum group size than agreed",
    )
    return response
