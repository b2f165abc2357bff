"""Writes new versions of assets: staged, read back, recorded and promoted; or discarded, and a record says why."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Generic, TypeVar

from comity.dagster_bridge.gate.failures import (
    GovernanceFailure,
    WriteRefused,
    refused_locally,
    unanswered,
)
from comity.dagster_bridge.gate.governed_step import GovernedStep
from comity.node.client import (
    STARTED_TOGETHER_MAX,
    ActuationForm,
    NodeError,
    NodeNotRunningError,
    PermittedOutput,
    TermForm,
    WithheldForm,
)
from comity.steps.node_access.permitted_work import DENIED, BegunOutput, fitting_together
from comity.steps.storage.declared import NOTHING, Declared
from comity.steps.storage.files import FileError
from comity.steps.storage.input_asset import decoded_sidecar
from comity.steps.storage.port import Measured, Prepared, Slot, Storage
from comity.steps.tables.formats import UnwritableError

P = TypeVar("P", bound=Prepared)
S = TypeVar("S")


@dataclass(frozen=True, slots=True)
class NewVersion(Generic[P]):
    """A version that is to replace the previous one. Data that the permit withholds is taken out already.

    `published` is called when the version is promoted, and gives partners their copy.
    """

    slot: Slot
    permitted: PermittedOutput
    prepared: P
    withheld: Sequence[WithheldForm] = ()
    declared: Declared = NOTHING
    published: Callable[[P, WrittenVersion], None] = lambda _, __: None


@dataclass(frozen=True, slots=True)
class WrittenVersion:
    """A promoted version: the id of its actuation, and the sidecar that vouches for it.

    The actuation of a dry run names the staged version. There is no sidecar, because nothing is promoted.
    """

    actuation: str
    sidecar: bytes


@dataclass(frozen=True, slots=True)
class _Staged(Generic[S]):
    """A staged version, and its measurement from reading it back, or why it cannot be promoted."""

    new: NewVersion[Any]
    output: BegunOutput
    staged: S
    found: Measured | UnwritableError


def write_versions(
    storage: Storage[P, S], step: GovernedStep, versions: Sequence[NewVersion[P]], *, worked: bool = True
) -> list[WrittenVersion]:
    """Write new versions of different slots in the place of the previous ones.

    If one of them fails, those before it in the list are promoted, and those after it are discarded.

    Args:
        worked: whether code of the step may have run since the last versions were written. Then it is measured again.

    Raises:
        GovernanceFailure: the permit does not allow a version, or the node gives no answer.
        FileError: the disk refuses.
    """
    outputs = [step.begun(each.permitted) for each in versions]
    for each, output in zip(versions, outputs, strict=True):
        if output.start.put_back:
            # The newest version was rolled back. The new version must follow the one that stands.
            storage.put_back(each.slot, output.start.put_back)
    staged: list[S] = []
    try:
        with storage.together() as store:
            for each in versions:
                staged.append(store.stage(each.slot, each.prepared))  # noqa: PERF401  # an error leaves those before it
        found = _looked_at(storage, step, versions, staged, worked=worked)
        found = list(map(_indexed, outputs, found))
        return _settled(storage, step, list(map(_Staged, versions, outputs, staged, found)))
    finally:
        for lies in staged:
            storage.leave(lies)


def _looked_at(
    storage: Storage[Any, S],
    step: GovernedStep,
    versions: Sequence[NewVersion[Any]],
    staged: Sequence[S],
    *,
    worked: bool,
) -> list[Measured | UnwritableError]:
    """Read back each version: its measurement, or why it cannot be promoted.

    Raises:
        FileError: the disk refuses.
    """
    with storage.together() as store:
        found = [_found(store, step, each, lies) for each, lies in zip(versions, staged, strict=True)]
    try:
        if worked:
            step.require_same_code()
    except UnwritableError as exc:
        return [each if isinstance(each, UnwritableError) else exc for each in found]
    return found


def _found(
    storage: Storage[Any, S], step: GovernedStep, new: NewVersion[Any], staged: S
) -> Measured | UnwritableError:
    try:
        measured = storage.verify(staged, new.permitted, new.declared)
        step.checks.require_none_bars(new.slot.name)
    except UnwritableError as exc:
        return exc
    return replace(measured, dataset=storage.dataset(new.slot))


def _indexed(output: BegunOutput, found: Measured | UnwritableError) -> Measured | UnwritableError:
    """Have the node keep the index of a version's subjects. A version without its index cannot be promoted."""
    try:
        return found if isinstance(found, UnwritableError) else output.indexed(found)
    except NodeError as exc:
        message = f"the node has not taken its index of subjects: {exc}"
        return UnwritableError(TermForm("subjects_not_indexed", message=message))


def _settled(
    storage: Storage[Any, S], step: GovernedStep, versions: Sequence[_Staged[S]]
) -> list[WrittenVersion]:
    """Have the node record each version, and promote the recorded ones.

    Raises:
        GovernanceFailure, FileError: as `write_versions`.
    """
    made: list[WrittenVersion] = []
    together, asked = 1 + STARTED_TOGETHER_MAX, 1
    try:
        while left := versions[len(made) :]:
            worked_ms = step.worked_ms()
            also = _also(step, left[:together], worked_ms)
            asked = 1 + len(also)
            some = _recorded(storage, step, left[:asked], also, worked_ms)
            made += some
            if len(some) == 1:
                # The next one is refused, and the node says why when that is sent alone; or the node is an older one.
                together = 1
    except BaseException:
        with contextlib.suppress(FileError, GovernanceFailure):
            # Only the first error is raised. The next reader or writer finishes recorded versions.
            _finish(storage, step, versions, made, asked)
        raise
    _finish(storage, step, versions, made)
    return made


def _also(step: GovernedStep, versions: Sequence[_Staged[Any]], worked_ms: int) -> list[ActuationForm]:
    """The versions that the node records with the first one: those before the next that cannot be promoted."""

    def forms() -> Iterator[ActuationForm]:
        for each in versions:
            if isinstance(each.found, UnwritableError) or step.answer.way == "dry_run":
                return
            yield each.output.actuation(each.found, worked_ms, each.new.withheld)

    return fitting_together(forms())[1:]


def _recorded(
    storage: Storage[Any, S],
    step: GovernedStep,
    versions: Sequence[_Staged[S]],
    also: Sequence[ActuationForm],
    worked_ms: int,
) -> list[WrittenVersion]:
    """Have the node record the first of some versions, or more of them. Or discard the first, and record why.

    Raises:
        GovernanceFailure, FileError: as `write_versions`.
    """
    version, *others = versions
    new, found, answer = version.new, version.found, step.answer
    asset = new.permitted.asset
    try:
        first = version.output.record(storage, version.staged, found, worked_ms, new.withheld, also)
    except UnwritableError as exc:
        text = f"{asset} is discarded: {exc}; what was there before stays"
        raise refused_locally(WriteRefused, text, [exc.cause], answer) from exc
    except NodeError as exc:
        if isinstance(found, UnwritableError):
            what = f"that {asset} is discarded ({found}) is not recorded"
        elif answer.way == "dry_run":
            what = f"the dry run of {asset} is not recorded"
        elif isinstance(exc, (*DENIED, NodeNotRunningError)):
            what = f"{asset} is not recorded, so what was there before stays"
            for other in others:
                storage.discard(other.staged)
        else:
            what = f"whether {asset} is recorded is not known; the next step that reads or makes it asks the node"
        raise unanswered(WriteRefused, what, exc, answer) from exc
    return [WrittenVersion(said.actuation, decoded_sidecar(said.sidecar)) for said in (first, *first.also)]


def _finish(
    storage: Storage[Any, S],
    step: GovernedStep,
    versions: Sequence[_Staged[S]],
    made: Sequence[WrittenVersion],
    asked: int = 0,
) -> None:
    """Promote recorded versions. Discard those of a dry run, and those after the versions that failed.

    Args:
        asked: versions after the recorded ones that the node was asked to record when that failed. Those that it denied
            are discarded. It may have recorded the others, so they stay.

    Raises:
        FileError: the disk refuses a version. The others are promoted.
        NodeUnavailable: the result of a check could not be recorded.
    """
    promoted: list[tuple[NewVersion[Any], WrittenVersion]] = []
    failed: FileError | GovernanceFailure | None = None
    with storage.together() as store:
        for each, said in zip(versions, made, strict=False):
            if not said.sidecar:
                store.discard(each.staged)
                continue
            try:
                store.promote(each.new.slot, each.staged, said.sidecar)
                promoted.append((each.new, said))
            except FileError as exc:
                failed = failed or exc
        for each in versions[len(made) + asked :]:
            store.discard(each.staged)
    for new, said in promoted:
        try:
            step.checks.promoted(new.slot.name, new.slot.partition, said.actuation)
            new.published(new.prepared, said)
        except (FileError, GovernanceFailure) as exc:
            failed = failed or exc
    if failed is not None:
        raise failed
