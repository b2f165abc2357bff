"""Evaluates one intent and its vote request as a voter would, and lets a test replace any record involved."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.evaluation.evaluation_context import (
    Evaluation,
    EvaluationContext,
    EvaluationFault,
    GroupTrace,
)
from comity.attestation.evaluation.evaluator import evaluate_vote_request
from comity.protocol.bodies.execution import ScopeEpoch, VoteRequest
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import VerifiedRecord
from memory_coalition import INSTITUTE, START, MemoryCoalition


class VoteScenario:
    """An intent of the institute, its vote request at time `START`, and the records that the request depends on."""

    def __init__(
        self,
        *assets: str,
        coalition: MemoryCoalition | None = None,
        who: str = "automation/main",
        **intent: Any,
    ) -> None:
        self.memory_coalition = coalition or MemoryCoalition()
        self.institute = self.memory_coalition[INSTITUTE]
        self.relied_records: list[SignedRecord] = [self.institute.credentials[who][1]]
        self.intent = self.verify_record(self.institute.intent(*(assets or ("plain/a",)), who=who, **intent))
        epoch = self.institute.record_set.epoch
        body = VoteRequest(
            salt=NO_SALT,
            intent=self.intent.id,
            t=START,
            epochs=(ScopeEpoch(scope=epoch.coalition, epoch=epoch.id),),
            relied=(),
        )
        realm = self.intent.header.realm
        self.vote_request = self.verify_record(
            self.institute.node.create_record("ask", body, START, realm=realm)
        )

    def verify_record(self, record: SignedRecord) -> VerifiedRecord[Any]:
        admission = self.institute.record_set.admit([record])
        assert not admission.rejected, admission.rejected
        verified_record = self.institute.record_set.get(record.id)
        assert verified_record is not None
        return verified_record

    def build_context(self, candidates: Iterable[SignedRecord] = (), **changes: Any) -> EvaluationContext:
        governance = self.institute.record_set.get_governance()
        assert governance is not None
        context = EvaluationContext(
            governance=governance,
            intent=self.intent,
            vote_request=self.vote_request,
            dependency_records={record.id: self.verify_record(record) for record in self.relied_records},
            candidates=tuple(self.verify_record(record) for record in candidates),
            known={self.institute.certificate.id: self.verify_record(self.institute.certificate)},
        )
        return replace(context, **changes)

    def evaluate(self, candidates: Iterable[SignedRecord] = (), **changes: Any) -> Evaluation:
        evaluation = evaluate_vote_request(self.build_context(candidates, **changes))
        assert not isinstance(evaluation, EvaluationFault)
        return evaluation

    def evaluate_cause_codes(
        self, candidates: Iterable[SignedRecord] = (), index: int = 0, **changes: Any
    ) -> set[str]:
        return {c.code for c in self.evaluate(candidates, **changes).classes[index].outcome.causes}

    def evaluate_trace(self, **changes: Any) -> GroupTrace:
        return self.evaluate(**changes).trace.classes[0]
