"""Tests data subject indexes: real Dagster builds them, a real node stores them, and `comity why` searches them."""

from __future__ import annotations

import hashlib
import shlex
import shutil
from collections.abc import Callable, Iterator
from dataclasses import replace
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

import dagster as dg
import pandas as pd
import pyarrow as pa
import pytest
import trio
from dagster_duckdb_pandas import DuckDBPandasIOManager
from structlog.testing import capture_logs

from api_calls import CODE_DIGEST, build_step_request, run_solo_node, submit_step
from comity.dagster_bridge import GovernedDuckDBIOManager, GovernedFilesIOManager, govern
from comity.libraries.data_subjects.subject_index import SubjectSet, canonicalize_subject
from comity.node.client import (
    InvalidRequestError,
    MaterializationRequest,
    NodeClient,
    NotFoundError,
    NotPermittedError,
    StartRequest,
    subject_client,
)
from comity.node.client.connections import WORKER_VARIABLES
from comity.node.client.problems import RequestRefusedError
from comity.node.client.subject_client import upload_subject_index
from comity.node.client.subject_index_schemas import IndexPartRequest
from comity.node.maintenance.backup import unpack_backup, write_backup
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.subject_indexes import write_index_chunk
from comity.node.views import indexed_versions
from command_line import run_comity
from dagster_runs import get_step_failure, normalize_event_log
from example_project import read_example_definitions
from in_process_nodes import open_node_group
from memory_coalition import COLUMNS, NORTH
from released_pipeline import Pipeline
from transcripts import DocumentedFile, iter_page_steps
from worker_host import run_worker_host

pytestmark = pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning")

PAGE = Path(__file__).parents[3] / "docs" / "audit.md"
SOMEBODY = "patient-4711-x"
run_in_thread = trio.to_thread.run_sync


@pytest.fixture(autouse=True)
def log_lines() -> Iterator[list[Any]]:
    """The lines that nodes log in this process. They must not be in the output of commands."""
    with capture_logs() as lines:
        yield lines


def build_decisions_asset(
    name: str, value: Any, column: Any = "id", metadata: Any = None, **options: Any
) -> Any:
    """An asset of decisions. `value` is its table, or a function that returns it."""

    @dg.asset(key=name.split("/"), metadata={"comity/subject": column, **(metadata or {})}, **options)
    def decided() -> Any:
        return value() if callable(value) else value

    return decided


def run(
    home: NodeDirectory | None, assets: list[Any], store: Any, **options: Any
) -> dg.ExecuteInProcessResult:
    govern(dg.Definitions(assets), home=home and home.path, purpose="survival_study", wait_max_s=20.0)
    return dg.materialize(assets, resources={"io_manager": store}, raise_on_error=False, **options)


def run_why(home: NodeDirectory, subject: object, *arguments: str, status: int = 0) -> Any:
    return run_comity(
        "why", "--subject", subject, *arguments, "--home", home.path, "--json", status=status
    ).json


def find_decisions(home: NodeDirectory, subject: object, *arguments: str) -> list[tuple[str, str, int]]:
    decisions = run_why(home, subject, *arguments)["decisions"]
    return sorted((d["asset"].partition("/")[2], d["partition"], d["generation"]) for d in decisions)


def create_files_manager(home: NodeDirectory, base: Path, **options: Any) -> GovernedFilesIOManager:
    return GovernedFilesIOManager(base=str(base), home=str(home.path), **options)


def find_files_containing(folder: Path, text: str) -> list[Path]:
    return [path for path in folder.rglob("*") if path.is_file() and text.encode() in path.read_bytes()]


async def run_with_node(directory: Path, run_scenario: Callable[[NodeDirectory], None]) -> None:
    async with run_solo_node(directory) as node:
        await run_in_thread(run_scenario, node.home)


def test_equivalent_subject_ids_normalize_to_same_string() -> None:
    same = (4711, "4711", 4711.0, " 4711 ", "4711.0", "4.711e+3", Decimal("4711.00"))
    assert set(map(canonicalize_subject, same)) == {"4711"}
    assert [canonicalize_subject(value) for value in ("04711", "4711.5", "1.5e+0")] == [
        "04711",
        "4711.5",
        "1.5e+0",
    ]
    assert (
        canonicalize_subject("Jose\u0301")
        == canonicalize_subject("Jos\u00e9")
        != canonicalize_subject("jos\u00e9")
    )
    assert canonicalize_subject(UUID(int=1)) == canonicalize_subject(str(UUID(int=1)))
    assert {canonicalize_subject(value) for value in (None, float("nan"), " ")} == {""}
    assert {canonicalize_subject(value) for value in (0.5, 2.0**53, float("inf"), True, b"4711", [4711])} == {
        None
    }


@pytest.mark.slow
async def test_commands_in_audit_docs_run_as_written(temp_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def run_command(command: str) -> str:
        if "FINGERPRINT" in command:
            coalition_info = run_comity("coalition", "show", "--json", "--home", "node").json
            command = command.replace("FINGERPRINT", coalition_info["fingerprint"])
        arguments = shlex.split(command)[1:]
        return run_comity(*arguments, *(() if arguments[0] == "verify" else ("--home", "node"))).output

    def materialize() -> bool:
        return (
            Pipeline(Path("definitions.py"), temp_dir, "node")
            .run("patients", "partner_export", "triage")
            .success
        )

    monkeypatch.chdir(temp_dir)
    reference = PAGE.with_name("audit-reference.md").read_text()
    subject_lookup = reference.partition("## Find decisions about a data subject\n")[2].partition("\n## ")[0]
    auditor_guide = PAGE.with_name("verify.md").read_text()
    report_check = auditor_guide.partition("## Verify a report\n")[2].partition("\n##")[0]
    steps = list(iter_page_steps(subject_lookup + PAGE.read_text() + report_check))
    (added,) = (step.text for step in steps if isinstance(step, DocumentedFile))
    project = read_example_definitions().replace(
        "defs = dg.Definitions(assets=[", f"{added}\n\ndefs = dg.Definitions(assets=[triage, "
    )
    (temp_dir / "definitions.py").write_text(project)
    commands = [step for step in steps if not isinstance(step, DocumentedFile)]
    await run_in_thread(run_command, "comity init clinic.example --open")
    async with open_node_group() as node_group:
        await node_group.start(NodeDirectory(temp_dir / "node"))
        assert await run_in_thread(materialize)
        for example in commands:
            example.assert_output_matches(await run_in_thread(run_command, example.command))
    assert len(commands) == 10


@pytest.mark.slow
async def test_every_store_indexes_only_written_rows(temp_dir: Path) -> None:
    # The policy withholds groups of `inst` with few rows: here the last row.
    lung_table = pd.DataFrame({name: [1] * 5 + [99] for name in COLUMNS} | {"time": [1, 2, 3, 4, 4, 99]})
    float_table = pd.DataFrame({"id": [12345678901.0, None]})

    def run_scenario(home: NodeDirectory) -> None:
        stores = [
            create_files_manager(home, temp_dir / "parquet"),
            create_files_manager(home, temp_dir / "csv", format="csv"),
            GovernedDuckDBIOManager(database=str(temp_dir / "governed.duckdb"), home=str(home.path)),
            dg.FilesystemIOManager(base_dir=str(temp_dir / "pickled")),
        ]
        for store in stores:
            assets = [
                build_decisions_asset("released", lung_table, "time"),
                build_decisions_asset("plain/floats", float_table),
                build_decisions_asset("plain/once", lambda: pa.table({"id": ["a"]}).to_reader()),
            ]
            assert run(home, assets, store).success
        generations = range(1, len(stores) + 1)
        assert find_decisions(home, 4) == [("released", "", n) for n in generations]
        assert find_decisions(home, 12345678901) == [("plain/floats", "", n) for n in generations]
        assert find_decisions(home, "a") == [("plain/once", "", n) for n in generations]
        assert pd.read_pickle(temp_dir / "pickled/plain/once").num_rows == 1  # noqa: S301  the test has written it
        assert run_why(home, 99).items() >= {"searched": 12, "decisions": [], "unchecked": []}.items()
        assert [decision["state"] for decision in run_why(home, 4)["decisions"]] == [
            *["replaced"] * 3,
            "current",
        ]
        # Versions with the same subjects have no hash in common.
        hashes = [path.read_bytes()[-32:] for path in (home.path / "subjects").iterdir()]
        assert len(set(hashes)) == len(hashes) == 12

    await run_with_node(temp_dir, run_scenario)


async def test_each_partition_has_its_own_index(temp_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(indexed_versions, "PAGE_RECORDS", 3)
    table = pd.DataFrame({"id": [1, 2, 2], "ward": ["a", "a", "b"]})
    tags = {"dagster/asset_partition_range_start": "a", "dagster/asset_partition_range_end": "b"}

    def run_scenario(home: NodeDirectory) -> None:
        stores = {
            "own": create_files_manager(home, temp_dir),
            "base": DuckDBPandasIOManager(database=str(temp_dir / "db.duckdb")),
        }
        for name, store in stores.items():
            wards = dg.StaticPartitionsDefinition(["a", "b"])
            asset = build_decisions_asset(
                f"plain/{name}", table, "id", {"partition_expr": "ward"}, partitions_def=wards
            )
            assert run(home, [asset], store, tags=tags).success
        assert find_decisions(home, 1) == [("plain/base", "a", 1), ("plain/own", "a", 1)]
        assert len(find_decisions(home, 2)) == 4
        assert find_decisions(home, 2, "plain/base@b") == [("plain/base", "b", 1)]

    await run_with_node(temp_dir, run_scenario)


@pytest.mark.slow
async def test_version_that_cannot_be_indexed_is_not_committed(temp_dir: Path) -> None:
    lung_table = pd.DataFrame({name: [1] * 5 for name in COLUMNS})
    executed_steps: list[str] = []

    @dg.asset(key=["plain", "itself"], metadata={"comity/subject": "id"})
    def itself() -> None:
        executed_steps.append("itself")

    expected_messages = {
        "released": "is missing from the table or is withheld by the permit",
        "plain__lacking": "is missing from the table",
        "plain__fraction": "not a string, integer, or UUID",
        "plain__empty": "empty in every row",
        "plain__dict": "a dict instead of a table",
        "plain__none": "cannot inspect its rows",
        "plain__itself": "cannot inspect its rows",
    }

    def run_scenario(home: NodeDirectory) -> None:
        for store in (
            create_files_manager(home, temp_dir / "kept"),
            dg.FilesystemIOManager(base_dir=str(temp_dir / "kept")),
        ):
            assets = [
                build_decisions_asset("released", lung_table, "age"),
                build_decisions_asset("plain/lacking", lung_table),
                build_decisions_asset("plain/fraction", pd.DataFrame({"id": [4711.25]})),
                build_decisions_asset("plain/empty", pd.DataFrame({"id": [None], "score": [1]})),
                build_decisions_asset("plain/dict", {"id": 1}),
                build_decisions_asset("plain/none", None),
                build_decisions_asset("plain/misspelled", lung_table, ["time"]),
                build_decisions_asset("scratch", lung_table, "time"),
                itself,
            ]
            with dg.DagsterInstance.ephemeral() as instance:
                result = run(home, assets, store, instance=instance)
                log_messages = [entry.user_message for entry in instance.all_logs(result.run_id)]
            for name, message in expected_messages.items():
                text, metadata = get_step_failure(result, name)
                assert message in text
                assert "4711" not in text
                assert metadata["comity/causes"][0]["code"] == "subjects_not_indexed"
            assert "expected a column name" in get_step_failure(result, "plain__misspelled")[0]
            assert any("No subject index was created for scratch" in message for message in log_messages)
        assert not executed_steps
        stored_names = {path.stem for path in (temp_dir / "kept").rglob("[a-z]*") if path.is_file()}
        assert stored_names == {"scratch"}
        assert "None of your asset versions" in run_comity("why", "--subject", 1, "--home", home.path).output
        assert "is empty" in run_comity("why", "--subject", " ", "--home", home.path, status=2).errors
        assert "--subject" in run_comity("why", "--home", home.path, status=2).errors

    await run_with_node(temp_dir, run_scenario)


@pytest.mark.slow
async def test_why_reports_missing_or_modified_index(temp_dir: Path) -> None:
    def run_scenario(home: NodeDirectory) -> None:
        names = ("changed", "emptied", "lost", "sound")
        assets = [build_decisions_asset(f"plain/{name}", pd.DataFrame({"id": [1, 2]})) for name in names]
        assert run(home, assets, create_files_manager(home, temp_dir)).success
        paths = {
            decision["asset"].rpartition("/")[2]: home.get_subject_index_path(
                bytes.fromhex(decision["index"])
            )
            for decision in run_why(home, 1)["decisions"]
        }
        paths["changed"].write_bytes(paths["changed"].read_bytes()[:-32])
        paths["emptied"].write_bytes(b"")
        paths["lost"].unlink()
        report = run_why(home, 1, status=1)
        assert [decision["asset"] for decision in report["decisions"]] == [f"{NORTH}/plain/sound"]
        problems = {entry["asset"].rpartition("/")[2]: entry["problem"] for entry in report["unchecked"]}
        assert problems == {"changed": "changed", "emptied": "changed", "lost": "missing"}
        output = run_comity("why", "--subject", 1, "plain/lost", "--home", home.path, status=1).output
        assert f"Skipped {NORTH}/plain/lost, generation 1" in output
        error_message = run_why(home, 1, "plain/suond", status=2)["error"]["message"]
        assert (
            f"'plain/suond' has a subject index. Similar assets that have one: {NORTH}/plain/sound"
            in error_message
        )
        # Under another secret nobody would be found. A backup has the right one, and the indexes.
        write_backup(home, temp_dir / "backup")
        home.data_secret.write_bytes(bytes(32))
        assert run_why(home, 1, "plain/sound", status=1)["unchecked"][0]["problem"] == "key_missing"
        (temp_dir / "restored").mkdir()
        unpack_backup(temp_dir / "backup", NodeDirectory(temp_dir / "restored"))
        shutil.copy(NodeDirectory(temp_dir / "restored").data_secret, home.data_secret)
        shutil.copy(temp_dir / "restored/subjects" / paths["sound"].name, paths["sound"])
        assert find_decisions(home, 1, "plain/sound") == [("plain/sound", "", 1)]
        # A version that was found wrong is listed once, and says so.
        run_comity("verification", "publish", "plain/sound", "--failed", "--home", home.path)
        assert [decision["state"] for decision in run_why(home, 1, "plain/sound")["decisions"]] == [
            "quarantined"
        ]
        # If the node cannot keep an index, the version before stays.
        before = (temp_dir / "plain/sound.parquet").read_bytes()
        home.data_secret.write_bytes(b"cut")
        result = run(
            home,
            [build_decisions_asset("plain/sound", pd.DataFrame({"id": [3]}))],
            create_files_manager(home, temp_dir),
        )
        assert "did not accept the subject index" in get_step_failure(result, "plain__sound")[0]
        assert (temp_dir / "plain/sound.parquet").read_bytes() == before

    await run_with_node(temp_dir, run_scenario)


@pytest.mark.slow
async def test_worker_uploads_index_without_leaking_subject_id(
    temp_dir: Path, monkeypatch: pytest.MonkeyPatch, log_lines: list[Any]
) -> None:
    monkeypatch.setattr(subject_client, "CHUNK_BYTES", 100)
    sent: list[bytes] = []
    exchange = NodeClient._send_request

    def record_exchange(client: NodeClient, method: str, path: str, body: bytes | None, *more: Any) -> Any:
        sent.append(path.encode() + (body or b""))
        return exchange(client, method, path, body, *more)

    monkeypatch.setattr(NodeClient, "_send_request", record_exchange)
    async with run_worker_host(temp_dir) as served:
        home = served.node.home
        access = await served.issue("etl", "plain/a")
        with monkeypatch.context() as worker:
            for name, value in zip(WORKER_VARIABLES, (access.node, access.token, access.ca), strict=True):
                worker.setenv(name, value)
            asset = build_decisions_asset("plain/a", pd.DataFrame({"id": [SOMEBODY, "b", "c"]}))
            store = GovernedFilesIOManager(base=str(temp_dir / "own"), format="csv")
            result = await run_in_thread(run, None, [asset], store)
        report = await run_in_thread(run_why, home, SOMEBODY)
        assert [decision["purpose"] for decision in report["decisions"]] == ["survival_study"]
        assert find_files_containing(temp_dir, SOMEBODY) == [temp_dir / "own/plain/a.csv"]
        assert "/v1/subject-indexes" in str(log_lines)
        assert SOMEBODY not in str([sent, normalize_event_log(result), report, log_lines])
        assert [path.parent for path in find_files_containing(temp_dir, '"check"')] == [
            home.path / "subjects"
        ]

        # A worker gets no key for another asset.
        response = await submit_step(served.node, build_step_request("plain/b"))
        start = (
            await served.node.call_api(
                lambda client: client.start_output(StartRequest(response.intent, "plain/b"))
            )
        ).start
        other = NodeClient.from_worker_access(access)
        subjects = SubjectSet("id", ["a"])
        part = IndexPartRequest(start, hashlib.sha256(b"x").hexdigest(), 1, 0, b"x")
        for path, body in (("/v1/subject-keys", {"start": start}), ("/v1/subject-indexes", part)):
            with pytest.raises(NotPermittedError, match="does not cover"):
                await run_in_thread(other._request_json, path, body)
        with pytest.raises(NotFoundError):
            await run_in_thread(upload_subject_index, other, CODE_DIGEST, "", subjects)
        # A record names only an index that the node has, and that was made for its version.
        materialization_request = MaterializationRequest(
            response.intent, start, "plain/b", CODE_DIGEST, 1, "text/csv"
        )
        for index in (CODE_DIGEST, report["decisions"][0]["index"]):
            with pytest.raises(InvalidRequestError, match="no index with this digest"):
                await served.node.call_api(
                    lambda client, i=index: client.record_materialization(
                        replace(materialization_request, subjects=i)
                    )
                )


def test_index_upload_accepts_repeated_parts_and_rejects_inconsistent_parts(tmp_path: Path) -> None:
    home = NodeDirectory(tmp_path)
    digest = hashlib.sha256(b"abcd").digest()
    first, last = (
        IndexPartRequest(CODE_DIGEST, digest.hex(), 4, offset, data)
        for offset, data in ((0, b"ab"), (2, b"cd"))
    )
    with pytest.raises(RequestRefusedError, match="previous part has not been uploaded"):
        write_index_chunk(home, last)
    with pytest.raises(RequestRefusedError, match="must lie within the index"):
        write_index_chunk(home, replace(first, size=2**40))
    with pytest.raises(RequestRefusedError, match="don't match this digest"):
        write_index_chunk(home, replace(first, data=b"abcx"))
    assert [write_index_chunk(home, chunk) for chunk in (first, first, last, last)] == [
        False,
        False,
        True,
        True,
    ]
    assert home.get_subject_index_path(digest).read_bytes() == b"abcd"
