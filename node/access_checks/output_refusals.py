"""Collects the refusals at a step's start that concern only some outputs, for a step that can build the others."""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator
from contextlib import contextmanager

from comity.attestation.evaluation.claims import list_permitted_groups
from comity.node.access_checks.request import list_step_permits
from comity.node.client import CodedReason
from comity.node.client.problems import RequestRefusedError, join_sentences
from comity.node.core.core import CoalitionCore


class OutputRefusals:
    """The refused outputs of a step. Unless the step can stop single outputs, the first refusal is raised.

    Attributes:
        causes: The first cause for each refused output, keyed by its ID.
    """

    def __init__(self, *, can_stop_outputs: bool = False) -> None:
        self._can_stop_outputs = can_stop_outputs
        self._first_error: RequestRefusedError | None = None
        self.causes: dict[str, CodedReason] = {}

    def refuse(self, outputs: Collection[str], error: RequestRefusedError) -> None:
        """Refuse the outputs that a problem concerns. If there are none, it concerns the whole step."""
        if not (self._can_stop_outputs and outputs):
            raise error
        self._first_error = self._first_error or error
        message = join_sentences(error.message, error.hint)
        for asset in outputs:
            self.causes.setdefault(asset, CodedReason(error.code, {"asset": asset}, message=message))

    @contextmanager
    def catch(self, find_outputs: Callable[[str], Collection[str]], asset: str) -> Generator[None]:
        """Apply a refusal in the block to the outputs that `find_outputs` returns for the asset being checked."""
        try:
            yield
        except RequestRefusedError as error:
            self.refuse(find_outputs(asset), error)

    def require_remaining_output(self, core: CoalitionCore, intent_id: bytes) -> None:
        """Raise the first refusal if every output of a step is refused, or is downstream of one that is."""
        if self._first_error is None:
            return
        stopped = set(self.causes)
        outputs = set[str]()
        for _, intent, permit in list_step_permits(core, intent_id):
            groups = intent.body.classes
            outputs.update(
                each.group.asset for each in list_permitted_groups(intent.body, permit.body.claims)
            )
            # An intent lists each output after its parents.
            for group in groups:
                if any(groups[index].asset in stopped for index in group.parents):
                    stopped.add(group.asset)
        if outputs <= stopped:
            raise self._first_error
