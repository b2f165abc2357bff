"""Records the result of each dbt data test for the version that it read, so that a failure blocks that version."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from functools import cache
from itertools import chain
from typing import Any, Final

from comity.node.client import CheckRequest, CodedReason, NodeError, ReadRequest
from comity.node.client.relation_schemas import InputRelation, RelationsRequest
from comity.node.client.stored_data_schemas import PartitionName
from comity.steps.dbt.check_names import name_ambiguous_tests
from comity.steps.dbt.dbt_log import log_to_dbt
from comity.steps.dbt.internals import SKIPPED_TEST_PREFIX
from comity.steps.dbt.relations import iter_read_relations
from comity.steps.dbt.step_plan import fetch_step_relations
from comity.steps.dbt_command.task import DbtTask
from comity.steps.lifecycle.check_results import send_check_result
from comity.steps.lifecycle.errors import ReadRefused, translate_node_error
from comity.steps.lifecycle.exports import report_predicted_refusal
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.storage.interfaces import UNBOUND

RETEST_ADVICE: Final = (
    "Correct the data, and rebuild the tested model with `comity dbt build`, even if it is a view. If only the test"
    " was wrong, correct it and run `comity dbt test` instead."
)
"""A passing test clears a failure only for the same rows, and correcting a source changes the rows of its views."""


class DataTestReporter:
    """Reports the tests of one command. `written` has the record ID of each asset that the command has built."""

    def __init__(self, task: DbtTask, step: StepLifecycle, written: Mapping[str, str]) -> None:
        self._task = task
        self._step = step
        self._written = written
        nodes = chain(task.manifest.nodes.values(), *task.manifest.disabled.values())
        self._check_names = name_ambiguous_tests((node.unique_id, node.name) for node in nodes)
        self._hash_table = cache(task.hash_table)
        self._hash_locks = {model: threading.Lock() for model in task.tests.values()}
        unbuilt = task.project.list_names(set(task.tests.values()).difference(task.relations))
        request = RelationsRequest(inputs=list(map(PartitionName, unbuilt)))
        self._earlier = {recorded.asset: recorded for recorded in fetch_step_relations(step, request).inputs}

    def report_result(self, test: Any, status: str, message: str) -> None:
        """Record the result of a test, given its compiled dbt node.

        Raises:
            `StepError`: if the node can't record a failure.
        """
        model = self._task.tests.get(test.unique_id)
        if model is None or message.startswith(SKIPPED_TEST_PREFIX) or not self._task.reads_all_rows:
            return
        if any(
            is_deferred
            for *_, is_deferred in iter_read_relations(self._task.adapter, self._task.manifest, test)
        ):
            self._warn_unless_passed(test, status, "it read a deferred table")
            return
        name = self._task.project.tables[model].asset
        version = self._written.get(name)
        recorded = self._earlier.get(name)
        # A test that couldn't run says nothing about a version that was already in use.
        if recorded is not None and status != "error" and self._has_read_version(model, recorded):
            version = recorded.actuation
        only_warns = status == "warn" or (status == "error" and test.config.severity.lower() == "warn")
        if version is None and self._step.response.in_audit_mode and status != "pass" and not only_warns:
            self._predict_blocked_readers(test, name)
        if version is not None:
            request = CheckRequest(
                name,
                version,
                self._check_names.get(test.unique_id, str(test.name)),
                status == "pass",
                severity="warn" if only_warns else "error",
                realm=self._step.response.apart,
            )
            send_check_result(self._step.client, request, log_to_dbt)
            if not (request.passed or only_warns or request.realm):
                log_to_dbt(f"Test {test.name} blocks this version of {name}. {RETEST_ADVICE}")
        elif recorded is not None or self._step.client.is_worker:
            self._warn_unless_passed(
                test, status, f"Comity can't confirm that it read the latest version of {name}"
            )

    def _predict_blocked_readers(self, test: Any, name: str) -> None:
        """Report that a failed test would keep a later command from building the models that read its table."""
        message = f"Test {test.name} failed, which blocks {name}. Fix its data, or give the test the severity `warn`."
        for reader, parents in self._task.project.parents.items():
            if name in parents:
                cause = CodedReason("observation_failed", parameters={"asset": reader}, message=message)
                report_predicted_refusal(self._step.client, self._step.request, cause)

    def _warn_unless_passed(self, test: Any, status: str, reason: str) -> None:
        if status in ("fail", "error"):
            self._step.client.warn(
                f"Test {test.name} failed, but the result was not recorded, because {reason}. To block a version"
                " manually, run `comity invalidate`."
            )

    def _has_read_version(self, model: str, recorded: InputRelation) -> bool:
        """Check whether a test has read the version that was the latest when this command started."""
        if recorded.is_elsewhere(self._task.get_relation(model)) or not (
            recorded.relation or recorded.digest
        ):
            return False
        with self._hash_locks[model]:
            content = self._hash_table(model) if recorded.digest else UNBOUND
        if content is None:
            return False
        request = ReadRequest(
            "", recorded.asset, content.digest, content.size, to_check=True, realm=self._step.response.apart
        )
        try:
            response = self._step.client.verify_input(request)
        except NodeError as exc:
            raise translate_node_error(ReadRefused, f"Cannot verify {recorded.asset}", exc) from exc
        return response.admitted and response.actuation == recorded.actuation
