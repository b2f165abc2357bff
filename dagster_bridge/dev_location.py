"""Run an existing Dagster project under the temporary node of `comity dev`, without changing the project's files.

The generated code location calls `governed_project`. As a program, this module loads that code location. Then it
describes the project, or runs a part of it once:

    python -m comity.dagster_bridge.dev_location describe LOCATION --answer FILE
    python -m comity.dagster_bridge.dev_location once LOCATION --answer FILE [--job NAME | --select SELECTION] ...

The answer is one JSON object in a file, because the project may print to standard output. `once` first answers with the
description, and waits for a line on its standard input. Then it runs, and answers again. The program ends when its
standard input ends.
"""

from __future__ import annotations

import argparse
import importlib
import importlib.util
import json
import os
import runpy
import sys
import sysconfig
import threading
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any, Final, Literal, TypeAlias, cast

import dagster as dg

from comity.dagster_bridge.dagster_facts.asset_facts import ASSET_KEY
from comity.dagster_bridge.dagster_facts.internals import ops_of, remove_gate, variables_in
from comity.dagster_bridge.dev_selection import (
    Part,
    ProjectError,
    add_partition,
    configuration_lacking,
    part_of,
    partition_lacking,
)
from comity.dagster_bridge.gate.govern import govern
from comity.dagster_bridge.gate.governed_step import CONTENT
from comity.dagster_bridge.gate.kept_content import DATA
from comity.dagster_bridge.gate.trial_definitions import IO_MANAGER, for_trial, with_samples
from comity.dagster_bridge.io_managers.files_io_manager import GovernedFilesIOManager
from comity.dagster_bridge.node_access.measurement import code_root
from comity.dagster_bridge.storage.files import SIDECAR_ENDING
from comity.dagster_bridge.ungoverned_tests import in_test, ungoverned_tests
from comity.node.client.local_node import local_node_for
from comity.protocol.errors import ConfigError

LoadAssets: TypeAlias = Callable[[Sequence[ModuleType]], Sequence[Any]]

FRAMES_MAX: Final = 6
"""Most frames of a traceback that are shown: the last ones, which are nearest to the error."""
LOCATION: Final = "comity_dev_location.py"
"""The generated code location."""
_OWN_VARIABLES: Final = ("COMITY_", "DAGSTER_HOME")
"""Variables of the trial, which a project does not change."""
LISTED_MAX: Final = 1_000
"""Assets, jobs and steps of one answer."""
_INPUT_BYTES: Final = 4_096


# Loading


def governed_project(
    *,
    file: str,
    module: str,
    search: Sequence[str],
    directory: str = "",
    home: str,
    base: str,
    purpose: str,
    unbound: Literal["refuse", "allow"] = "refuse",
    outside: str = "",
) -> dg.Definitions:
    """The definitions of a project, governed. Outputs that name no IO manager are kept in files below `base`.

    The project's own `io_manager` is replaced, so that results of a preview never reach the place of the real data.

    Args:
        file: the file with the definitions, absolute; empty for a module.
        module: the module with the definitions; empty for a file.
        search: folders that are put before the import path.
        directory: the current directory of the project, whose `.env` is read, as `dagster dev` does.
        home: the home of the member's node.
        base: folder for the results.
        unbound: whether steps may read and write past an IO manager that binds content (see `govern`).
        outside: the domain for assets that the project reads and does not make.

    Raises:
        ConfigError: there are no definitions, or they cannot be governed.
    """
    if directory:
        os.chdir(directory)
        sys.path += [directory] if directory not in sys.path else []
        named = variables_in(Path(directory))
        os.environ |= {name: value for name, value in named.items() if not name.startswith(_OWN_VARIABLES)}
    # The project may be governed already, by a node that is not asked here.
    with ungoverned_tests():
        definitions, found = definitions_in(file, module, search)
    for op in ops_of(definitions):
        remove_gate(op)
    return govern(
        for_trial(definitions, _manager(base, home), outside),
        home=home,
        purpose=purpose,
        code_root=found,
        unbound_reads="allow" if unbound == "allow" else "declared",
        unbound_writes="allow" if unbound == "allow" else "recorded",
    )


def definitions_in(file: str, module: str, search: Sequence[str]) -> tuple[dg.Definitions, Path]:
    """The definitions of a project, and the directory with its code. The parameters are as in `governed_project`.

    Raises:
        ProjectError: there are none.
    """
    sys.path[:0] = [each for each in search if each not in sys.path]
    found = _imported(file) if file else importlib.import_module(module)
    definitions, root = _definitions_of(found), code_root(Path(found.__file__ or file))
    # Without a node, `partner_assets` has returned nothing.
    return with_samples(definitions, local_node_for(root)) if in_test() else definitions, root


def _imported(file: str) -> ModuleType:
    """Import a file as a module: under its full name if it is in a package, otherwise by its path."""
    path = Path(file)
    root, names = path.parent, [] if path.stem == "__init__" else [path.stem]
    while (root / "__init__.py").is_file():
        names.insert(0, root.name)
        root = root.parent
    if str(root) not in sys.path:
        sys.path.insert(0, str(root))
    if len(names) > 1 or path.stem == "__init__":
        return importlib.import_module(".".join(names))
    spec = importlib.util.spec_from_file_location(path.stem, path)
    if spec is None or spec.loader is None:
        raise ProjectError(f"{file}: cannot be imported")
    found = importlib.util.module_from_spec(spec)
    # Before it is executed: classes and pickles look their module up by its name.
    sys.modules[path.stem] = found
    spec.loader.exec_module(found)
    return found


def _nothing() -> dg.Definitions:
    return dg.Definitions()


_LAZY: Final[type] = type(dg.definitions(_nothing))
"""What `@dg.definitions` makes of a function. Dagster does not name it."""


def _definitions_of(module: ModuleType) -> dg.Definitions:
    """The one Definitions of a module, as Dagster finds it; without one, all that lies in the module.

    Raises:
        ProjectError: there are several, or nothing.
    """
    values = list({id(value): (name, value) for name, value in vars(module).items()}.values())
    lazy = [(name, value) for name, value in values if isinstance(value, _LAZY)]
    found = lazy or [(name, value) for name, value in values if isinstance(value, dg.Definitions)]
    if len(found) > 1:
        named = ", ".join(sorted(name for name, _ in found))
        raise ProjectError(f"{module.__name__} has several Definitions: {named}")
    if found:
        value = found[0][1]
        made: object = value() if lazy and callable(value) else value
        if not isinstance(made, dg.Definitions):
            raise ProjectError(f"{found[0][0]} of {module.__name__} gives no Definitions")
        return made
    # One of its types is unknown to Dagster itself.
    load_assets = cast("LoadAssets", dg.load_assets_from_modules)  # pyright: ignore[reportUnknownMemberType]
    assets = load_assets([module])
    jobs = [value for _, value in values if isinstance(value, dg.JobDefinition)]
    if not (assets or jobs):
        raise ProjectError(f"{module.__name__} ({module.__file__}) holds no Definitions, and no asset or job")
    return dg.Definitions(assets, asset_checks=dg.load_asset_checks_from_modules([module]), jobs=jobs)


def _manager(base: str, home: str) -> object:
    """The IO manager of a trial. It keeps any value, because nobody has chosen it for the project."""
    if any(Path(base).rglob(f"*{SIDECAR_ENDING}")):
        # An earlier release has kept tables in this folder.
        return GovernedFilesIOManager(base=base, home=home)
    return dg.FilesystemIOManager(base_dir=base)


# Describing


def described(definitions: dg.Definitions) -> dict[str, Any]:
    """A project's assets, what it only reads, and its jobs.

    Each asset has the reason if its record names no content (`unbound`), and the part of the project that stores its
    data in their real place (`stored_by`, empty if the trial keeps them).
    """
    graph = definitions.resolve_asset_graph()
    assets = [
        {"asset": key.to_user_string(), "unbound": why, "stored_by": stored_by}
        for each in graph.assets_defs
        if each.is_materializable
        for key, why, stored_by in _kept(each)
    ]
    jobs = [job.name for job in definitions.resolve_all_job_defs() if not job.name.startswith("__")]
    read = {parent for key in graph.materializable_asset_keys for parent in graph.get(key).parent_keys}
    apart = (key for key in read & graph.external_asset_keys if ASSET_KEY in graph.get(key).metadata)
    outside = sorted(key.to_user_string() for key in apart)
    return {
        "assets": sorted(assets, key=lambda each: each["asset"])[:LISTED_MAX],
        "outside": outside[:LISTED_MAX],
        "jobs": sorted(jobs)[:LISTED_MAX],
    }


def _kept(assets: dg.AssetsDefinition) -> Iterator[tuple[dg.AssetKey, str, str]]:
    """Each asset of a definition, with the `unbound` and `stored_by` of `described`."""
    for name, key in assets.keys_by_output_name.items():
        output = assets.node_def.output_def_named(name)
        by_itself = output.dagster_type.is_nothing
        placed = DATA in assets.metadata_by_key.get(key, {})
        resource = "" if output.io_manager_key == IO_MANAGER else f"the resource {output.io_manager_key}"
        yield (
            key,
            "its function stores the data by itself" if by_itself and not placed else "",
            "its function" if by_itself else resource,
        )


# Running once


def run_once(
    definitions: dg.Definitions, job: str = "", select: str = "*", partition: str = ""
) -> dict[str, Any]:
    """Run a job, or a selection of the assets, in this process, and say what became of each asset.

    Args:
        job: its name; empty for the assets of `select`.
        select: as Dagster's UI and commands take it.

    Raises:
        ProjectError: there is no such job, or nothing is selected.
    """
    with dg.DagsterInstance.get() as instance:
        part = _wanted(definitions, job, select, partition, instance)
        result = part.job.execute_in_process(
            instance=instance, partition_key=partition or None, raise_on_error=False
        )
        left = [_told([name], "left out", message=why) for name, why in sorted(part.left_out.items())]
        return {
            "run": result.run_id,
            "job": job,
            "success": result.success,
            "outcomes": (_outcomes(instance.all_logs(result.run_id)) + left)[:LISTED_MAX],
        }


def _wanted(
    definitions: dg.Definitions, job: str, select: str, partition: str, instance: dg.DagsterInstance
) -> Part:
    """The part of a project that is to run.

    Raises:
        ProjectError: there is no such job, nothing is selected, or it cannot run.
    """
    if not job:
        return part_of(definitions, select, partition, instance)
    known = sorted(each.name for each in definitions.resolve_all_job_defs())
    if job not in known:
        shown = ", ".join(name for name in known if not name.startswith("__")) or "none"
        raise ProjectError(f"there is no job {job!r}; there are {shown}")
    whole = definitions.resolve_job_def(job)
    add_partition([whole.partitions_def], partition, instance)
    why = partition_lacking(whole.partitions_def, partition, instance)
    if not why and whole.partitioned_config is None:
        why = configuration_lacking(whole)
    if why:
        raise ProjectError(f"--once {job}: {why}")
    return Part(whole)


def _outcomes(logs: Sequence[dg.EventLogEntry]) -> list[dict[str, Any]]:
    """List each asset's outcome in order of time, with the cause of each failed step; assets not begun come last."""
    found: list[dict[str, Any]] = []
    planned: dict[str, str] = {}
    why = ""
    for entry in logs:
        event = entry.dagster_event
        if event is None:
            continue
        if event.event_type_value == "ASSET_MATERIALIZATION_PLANNED" and event.asset_key is not None:
            planned[event.asset_key.to_user_string()] = event.step_key or ""
        elif event.event_type_value == "ASSET_MATERIALIZATION":
            found.append(_made(event, entry.timestamp))
        elif event.is_step_failure:
            made = {name for each in found for name in each["assets"]}
            found.append(_failed(event, {name: step for name, step in planned.items() if name not in made}))
        elif event.is_job_failure and not any(each["step"] for each in found):
            # No step has begun, for instance because a resource cannot be made.
            why = _words_of(event.job_failure_data.error)
    told = {name for each in found for name in each["assets"]}
    left = [name for name in planned if name not in told]
    return found + ([_told(left, "not begun", message=why)] if left or why else [])


def _told(assets: list[str], outcome: str, **more: Any) -> dict[str, Any]:
    blank: dict[str, Any] = {
        "step": "",
        "partition": "",
        "bound": "",
        "intent": "",
        "at": 0.0,
        "causes": [],
        "message": "",
    }
    return {"assets": assets, "outcome": outcome, **blank, **more}


def _made(event: dg.DagsterEvent, at: float) -> dict[str, Any]:
    made = event.step_materialization_data.materialization
    values = {key: entry.value for key, entry in made.metadata.items()}
    return _told(
        [made.asset_key.to_user_string()],
        str(values.get("comity/outcome", "ungoverned")),
        partition=made.partition or "",
        bound=str(values.get(CONTENT, "")),
        intent=str(values.get("comity/intent", "")),
        at=at,
    )


def _words_of(error: Any) -> str:
    """An error as its author wrote it, with the last line of the project that led to it."""
    while error is not None and error.cause is not None:
        # Dagster wraps the errors of a project.
        error = error.cause
    if error is None:
        return ""
    own = [frame for frame in error.stack if _is_own(frame.partition('"')[2].partition('"')[0])]
    return "\n".join([error.message.strip(), *own[-1:]]).strip()


def _failed(event: dg.DagsterEvent, planned: Mapping[str, str]) -> dict[str, Any]:
    failure = event.step_failure_data
    said, error = failure.user_failure_data, failure.error
    metadata: dict[str, Any] = {key: entry.value for key, entry in said.metadata.items()} if said else {}
    terms = [*metadata.get("comity/causes", []), *metadata.get("comity/needs", [])]
    message = (said.description if said is not None else None) or _words_of(error)
    return _told(
        [name for name, step in planned.items() if step == event.step_key],
        str(metadata.get("comity/outcome", "failed")),
        step=event.step_key or "",
        intent=str(metadata.get("comity/intent", "")),
        message=message,
        causes=[str(each.get("code", "")) for each in terms],
    )


# As a program


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="comity.dagster_bridge.dev_location")
    parser.add_argument("action", choices=("describe", "once"))
    parser.add_argument("location")
    parser.add_argument("--answer", required=True)
    parser.add_argument("--job", default="")
    parser.add_argument("--select", default="*")
    parser.add_argument("--partition", default="")
    words = parser.parse_args(argv)
    answer = _answered(words)
    _write(words.answer, answer)
    return 1 if "problem" in answer else 0


def _write(path: str, answer: Mapping[str, Any]) -> None:
    """Write the answer at once, so that a reader sees the whole answer or none."""
    beside = Path(f"{path}.next")
    beside.write_text(json.dumps(answer), encoding="utf-8")
    beside.replace(path)


def _answered(words: argparse.Namespace) -> dict[str, Any]:
    """Do what the command line asks for. This is the one place that turns any error of the project into an answer."""
    try:
        definitions: dg.Definitions = runpy.run_path(words.location)["defs"]
        answer = described(definitions)
        if words.action == "describe":
            return answer
        # Report a job or selection that cannot run before any node is asked.
        with dg.DagsterInstance.get() as instance:
            part = _wanted(definitions, words.job, words.select, words.partition, instance)
        answer["selected"] = sorted(key.to_user_string() for key in part.job.asset_layer.selected_asset_keys)
        _write(words.answer, answer)
        if not os.read(0, _INPUT_BYTES):
            return {"problem": "nobody waits for it any more"}
        threading.Thread(target=_end_with_input, daemon=True).start()
        return run_once(definitions, words.job, words.select, words.partition)
    except ConfigError as exc:
        return {"problem": str(exc)}
    except (Exception, SystemExit) as exc:  # noqa: BLE001  a project may raise anything, and its author is to see it
        said = f"the project does not run: {type(exc).__name__}"
        return {"problem": said, "traceback": shown_traceback(exc)}


def _end_with_input() -> None:
    """Exit at once when the parent process ends. A preview's run needs no clean end."""
    while os.read(0, _INPUT_BYTES):
        pass
    os._exit(1)


def shown_traceback(exc: BaseException) -> list[str]:
    """The last frames of a traceback that are in the project's own files, and the error itself.

    If Dagster has wrapped an error of the project, the error of the project is shown.
    """
    frames = _own_frames(exc)
    while not frames and exc.__cause__ is not None:
        exc = exc.__cause__
        frames = _own_frames(exc)
    lines = traceback.format_list(frames[-FRAMES_MAX:]) + traceback.format_exception_only(exc)
    return [line for text in lines for line in text.rstrip("\n").split("\n")]


def _own_frames(exc: BaseException) -> list[traceback.FrameSummary]:
    return [frame for frame in traceback.extract_tb(exc.__traceback__) if _is_own(frame.filename)]


def _is_own(file: str) -> bool:
    """Whether a file is one of the project: neither installed, nor of Python, nor of Comity."""
    others = [sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "purelib", "platlib")]
    others.append(str(Path(__file__).parent))
    return not file.startswith(("<", *others)) and Path(file).name != LOCATION


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
