"""The errors that stop a step, such as `StepRefused`, with their stable codes, messages, and retry rules."""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Generator, Mapping, Sequence
from typing import Final

from comity.node.client import (
    CodedReason,
    InvalidRequestError,
    NodeError,
    NotFoundError,
    NotPermittedError,
    StepResponse,
)
from comity.node.client.problems import format_clause
from comity.protocol.errors import ComityError, ConfigError
from comity.protocol.serialization.name_escaping import unescape_asset_names
from comity.steps.engines.engine_base import EngineFailedError
from comity.steps.storage.interfaces import FileError
from comity.steps.tables.formats import UnwritableError

DENIAL_ERRORS: Final = (NotPermittedError, InvalidRequestError, NotFoundError)
"""The errors with which the node denies a request. After any other error, the node may have acted on the request."""
APPENDED_ROWS_NOTE: Final = (
    "The rows may already have been written, and a retry would append them again. Check the table before"
    " retrying."
)
"""The note that is added to an error to mark it as not retryable because rows were already appended."""
_OUTAGE_ERRNOS: Final = (
    errno.EDQUOT, errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.EIO, errno.ENOSPC, errno.ENOTCONN, errno.ESTALE,
    errno.ETIMEDOUT,
)  # fmt: skip
"""The error numbers for a full disk, an unreachable network file system, or a lock that another process holds."""


class StepError(ComityError):
    """The base class for errors that are raised when Comity stops a step. These errors can be pickled.

    Attributes:
        causes: The reasons why the step was stopped. Each cause has a stable `code`, `parameters`, a `rule`, and a
            `describe()` method that returns a human-readable message.
        answer: The node's most recent response about the step, or None if there is no response.
        is_local: Whether the step was stopped by its own process, in which case the node doesn't know about it yet.
        details: Additional information keyed by name, such as the digest of a rejected input.
        node_error: The error from the node request that caused the step to stop, or None if no request failed.
    """

    def __init__(
        self,
        message: str,
        causes: Sequence[CodedReason] = (),
        answer: StepResponse | None = None,
        *,
        is_local: bool = True,
        details: Mapping[str, str] | None = None,
        node_error: NodeError | None = None,
    ) -> None:
        # Mention copied columns, because a copy may be the only reason for the restriction that stops the step.
        copies = (copy.describe() for copy in (answer.column_copies if answer is not None else ()))
        super().__init__(
            message
            + "".join(
                f" ({description})" for description in dict.fromkeys(copies) if description not in message
            )
        )
        self.causes = list(causes)
        self.answer = answer
        self.is_local = is_local
        self.details = dict(details or {})
        self.node_error = node_error

    @property
    def outcome(self) -> str:
        """The outcome: `refuse`, `defer`, `held` (too few members are reachable), or `unavailable`."""
        return "unavailable"

    @property
    def retryable(self) -> bool:  # type: ignore[override]
        """Whether a retry may succeed, such as after an approval or an outage. False if rows were already appended."""
        if self.has_appended:
            return False
        if self.node_error is not None and self.node_error.retryable:
            return True
        if self.node_error is None and self.outcome != "refuse":
            return True
        # If the node denied a request, the first cause is that denial, and the decision's causes that follow explain
        # it.
        causes = self.causes[1:] if self.node_error is not None else self.causes
        declared = set(map(_get_cause_retryability, causes))
        return True in declared and False not in declared

    @property
    def has_appended(self) -> bool:
        """Whether the step had already appended rows to a store when the error occurred."""
        errors = (self, self.__cause__)
        return any(APPENDED_ROWS_NOTE in getattr(error, "__notes__", ()) for error in errors)

    @property
    def codes(self) -> list[str]:
        """The cause codes. Run `comity cause CODE` for an explanation of a code."""
        return [cause.code for cause in self.causes]

    @property
    def needs(self) -> list[CodedReason]:
        """The requirements that would unblock a deferred step, such as an approval."""
        return list(self.answer.needs) if self.answer is not None else []

    @property
    def intent(self) -> str:
        """The ID of the step's intent, which you can pass to `comity why`. Empty if there is no intent."""
        return self.answer.intent if self.answer is not None else ""


class StepRefused(StepError):
    """The step is not permitted. An immediate retry would have the same result.

    `retryable` is true if every cause is temporary, meaning that a restore hasn't been confirmed yet, or that the code,
    an input, or an output was replaced while the step was running. It is also true if a store is down, full, or locked,
    in which case the outcome is `unavailable`.
    """

    @property
    def outcome(self) -> str:
        return self.details.get("outcome", "refuse")


class ReadRefused(StepRefused):
    """An input's contents don't match any record, so the input was not parsed."""


class WriteRefused(StepRefused):
    """An output can't be made to comply with its permit, or its store rejected it.

    If you use one of Comity's stores, the previous version remains in place.
    """


class StepDeferred(StepError):
    """A requirement hasn't been met, or too few members were reachable. `needs` lists what would unblock the step."""

    @property
    def outcome(self) -> str:
        return self.answer.outcome if self.answer is not None else "defer"


class InputMissing(StepError):
    """An input has no version that the active policy accepts, or the input's file is missing.

    A retry may succeed once a new version of the input has been written.
    """


class NodeUnavailable(StepError):
    """The node didn't respond. This doesn't mean that the step was refused, so a retry may succeed."""


def list_cause_codes(error: BaseException) -> list[str]:
    """Return the codes of the causes for which Comity raised an error. An error in a step's own code has none."""
    if isinstance(error, StepError):
        return error.codes
    if isinstance(error, UnwritableError):
        return [error.cause.code]
    return [error.code] if isinstance(error, NodeError) else []


def _get_cause_retryability(cause: CodedReason) -> bool | None:
    from comity.node.client.retries import get_retry_flag

    if cause.rule:
        # A policy's author can give a rule any reason code, so the code says nothing about retries.
        return None
    if cause.code == "lineage_of_another":
        # The store has a different generation, because the input was replaced or its copy hasn't arrived yet.
        return "found" in cause.parameters
    return get_retry_flag(cause.code, "bridge", "cause", "node")


def _is_outage(error: BaseException | None) -> bool:
    """Check whether a store error, or the error that caused it, is a temporary outage."""
    if isinstance(error, ComityError):
        return error.retryable or _is_outage(error.__cause__)
    return isinstance(error, OSError) and error.errno in _OUTAGE_ERRNOS


def build_input_missing_error(message: str, asset: str) -> InputMissing:
    """Build the error for an input whose file is missing."""
    return InputMissing(message, [CodedReason("file_missing", {"asset": asset})], is_local=False)


def build_store_error(error_class: type[StepRefused], what: str, error: ComityError) -> StepRefused:
    """Build the step error for a store whose file, database, or configuration can't be used."""
    text = f"{what}: {error}"
    causes = [CodedReason("file_unusable", message=str(error))]
    details = {"outcome": "unavailable"} if _is_outage(error) else {}
    # Local errors are reported to the node, which must not receive a database engine's error text.
    return error_class(text, causes, is_local=not isinstance(error, EngineFailedError), details=details)


@contextlib.contextmanager
def translate_store_errors(
    error_class: type[StepRefused], what: str, response: StepResponse | None
) -> Generator[None]:
    """Convert table and store errors in the block to `error_class`. `what` describes the action that failed."""
    what = unescape_asset_names(what)
    try:
        yield
    except UnwritableError as exc:
        raise error_class(f"{what}: {exc}", [exc.cause], response) from exc
    except (FileError, ConfigError) as exc:
        raise build_store_error(error_class, what, exc) from exc


def translate_node_error(
    error_class: type[StepRefused], what: str, error: NodeError, response: StepResponse | None = None
) -> StepError:
    """Convert a failed node request to a step error.

    The result is an `error_class` if the node denied the request. Otherwise, see `build_node_access_error`.
    """
    if not isinstance(error, DENIAL_ERRORS):
        return build_node_access_error(what, error)
    causes = [CodedReason(error.code, message=format_clause(error.message))]
    if response is not None and response.outcome == "refuse" and response.causes:
        causes += response.causes
        what += f" ({'; '.join(cause.describe() for cause in response.causes)})"
    return error_class(f"{what}: {error}", causes, response, node_error=error)


def build_node_access_error(what: str, error: ComityError) -> StepError:
    """Build the error for a step that couldn't use its node. `what` describes the action that failed.

    The result is `NodeUnavailable` for an outage, and `StepRefused` for a rejected token or a wrong setting.
    """
    node_error = error if isinstance(error, NodeError) else None
    cause = CodedReason(node_error.code if node_error is not None else "config_wrong", message=str(error))
    details = {"hint": node_error.hint if node_error is not None else ""}
    error_class = NodeUnavailable if error.retryable else StepRefused
    return error_class(f"{what}: {error}", [cause], is_local=False, details=details, node_error=node_error)
