"""Tests the two-organization demo, the pooled query demo, the full four-organization demo, and interrupted demos."""

from __future__ import annotations

import json
import re
import shutil
import signal
import subprocess
import uuid
from pathlib import Path

import pytest

from comity.attestation.bundles.engine_ids import ENGINES
from comity.attestation.bundles.offline import verify_bundle
from comity.attestation.bundles.roots import parse_roots
from demo_main.officer import find_browser
from demo_main.story import REQUIRED_CHECKS
from postgresql_server import find_pg_ctl
from served_demo import ServedDemo

pytestmark = pytest.mark.slow

SCRIPTS = Path(__file__).parents[2] / "scripts"
TRUE = (
    "decided_at_home",
    "second_coalition",
    "evidence_decided",
    "launched_by_daemon",
    "ticket_required",
    "second_run_refused",
    "staged_write_discarded",
    "models_decided",
    "held_run_released",
    "rolled_back",
    "descendant_marked",
    "deferred_then_executed",
    "decided_with_one_member_down",
    "live_owner_deferred",
    "held_then_executed",
    "caught_up",
    "revocation_refused",
    "tampered_input_refused",
    "replayed_input_refused",
    "agent_admitted",
    "agent_refused",
    "agent_queried",
    "agent_narrowed",
    "agent_suspended",
    "agent_resumed",
    "change_deferred",
    "reviewed_code_ran",
    "result_approved",
    "report_names_people",
    "curves_equal",
    "preview_apart",
    "bundle_verified",
    "sealed_opened",
    "policy_changed",
    "member_dismissed",
    "dismissed_gets_no_key",
    "removal_found",
)
RECORD = re.compile(r"[0-9a-f]{64}")


def find_processes(text: str) -> list[str]:
    """Command lines of processes that name a text, or run below it: those of the demo do one or the other."""
    command_lines = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            line = (process / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
            folder = str((process / "cwd").readlink())
        except OSError:
            continue
        if text in line or text in folder:
            command_lines.append(line)
    return command_lines


def test_pooled_query_demo_runs_and_verifies(temp_dir: Path) -> None:
    """The demo fails by itself if a claim does not hold."""
    result = subprocess.run(
        [SCRIPTS / "demo", "--pool", "--keep", temp_dir],
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert "comity verify changed.proof" in result.stdout
    assert find_processes(str(temp_dir)) == []


def test_two_organization_demo_runs_and_passes_audit(temp_dir: Path) -> None:
    """The demo fails by itself if a claim does not hold. `scripts/demo-audit` verifies what it has left."""
    result = subprocess.run(
        [SCRIPTS / "demo", "--keep", temp_dir], capture_output=True, text=True, timeout=300, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    for phrase in (
        "defs = govern(defs)",
        "with one vote (quorum 1): clinic.example execute",
        "was written without the following columns",
        "only the columns in the `keep` allowlist are exported",
        "released is shared with institute.example",
        "step saw only the columns `sex days`",
        "institute.example last fetched version 2",
        "approval from someone with the data-protection-officer authority class",
        "was given the keys for 1 version under a permit",
        "Level: re-judged",
        "7 of 7 rows (1 execute, 2 restrict, 1 approved, 1 copied, 1 recipient_changed, 1 key_sent)",
    ):
        assert phrase in result.stdout
    assert find_processes(str(temp_dir)) == []
    audit = [SCRIPTS / "demo-audit", "--json", temp_dir]
    verified = json.loads(subprocess.run(audit, capture_output=True, check=True).stdout)
    assert [target["asset"] for target in verified["targets"]] == ["institute.example/survival"]
    table = temp_dir / "results/audit/decisions.csv"
    rows = table.read_bytes()
    table.write_bytes(rows.replace(b'"restrict"', b'"execute"'))
    assert b"decisions.csv was changed" in subprocess.run(audit, capture_output=True, check=False).stderr
    table.write_bytes(rows)
    bundle = temp_dir / "results/survival.bundle"
    data = bytearray(bundle.read_bytes())
    data[len(data) // 2] ^= 1
    bundle.write_bytes(data)
    assert subprocess.run(audit, capture_output=True, check=False).returncode == 1


@pytest.mark.xdist_group("demo")
def test_full_demo_confirms_all_its_claims(running_demo: ServedDemo) -> None:
    status = running_demo.stop()
    log_text = "".join(running_demo.stderr_lines)
    summary = running_demo.parse_result()
    directory = running_demo.directory
    assert status == 0, log_text
    assert f"comity verify {directory}/results/survival.bundle" in log_text
    assert summary["organizations"] == 4
    # Each clinic's release, Clinic South's second, what it discarded, its run of dbt without one model, three releases
    # of pseudonyms, and the draft under the new rule; the click, the agent beyond its credential and twice after it was
    # revoked, and the referrals that are out of date.
    assert (summary["permits"]["restrict"], summary["refusals"]) == (9, 5)
    assert summary["permits"]["execute"] >= 7
    assert summary["rows_released"] == 86 + 131
    assert {name: summary[name] for name in TRUE} == dict.fromkeys(TRUE, True)
    quoted = ("software_tpm_quoted",) if shutil.which("swtpm") else ()
    engine_checks = ("restricted_in_postgresql",) if find_pg_ctl() else ()
    assert summary["claims"] == dict.fromkeys((*REQUIRED_CHECKS, *quoted, *engine_checks), True)
    assert len(summary["phases"]) >= 10
    for name in TRUE:
        proof = summary["proof"][name]
        assert proof["records"] or proof["runs"]
        assert all(RECORD.fullmatch(record) for record in proof["records"].values()), proof
        assert all(uuid.UUID(run) for run in proof["runs"].values()), proof
    bundle = Path(summary["bundle"])
    roots = Path(summary["roots"])
    report = verify_bundle(bundle.read_bytes(), parse_roots(roots.read_text(encoding="utf-8")), ENGINES)
    assert report.level == "re-judged"
    assert summary["lineage_records"] == report.records
    assert [target["asset"] for target in report.targets] == ["institute.example/survival"]
    # As in the tests of the page: where no browser is, the officer has used the command.
    image_names = ("curves.png", "lineage.png", *(("approval.png", "result.png") if find_browser() else ()))
    assert ("approves in the web UI" in " ".join(log_text.split())) == bool(find_browser())
    for image_name in image_names:
        assert (bundle.parent / image_name).read_bytes().startswith(b"\x89PNG")
    assert find_processes(str(directory)) == []


@pytest.mark.parametrize(
    ("options", "log_marker"),
    [
        # Both nodes run.
        ([], "The clinic runs its Dagster project"),
        # Commands run, and programs that stay have begun to load.
        (["--json", "--no-browser"], "The institute drafts a coalition"),
    ],
)
def test_interrupted_demo_leaves_no_processes(options: list[str], log_marker: str, temp_dir: Path) -> None:
    with subprocess.Popen(
        [SCRIPTS / "demo", *options, "--keep", temp_dir],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        log = process.stderr if options else process.stdout
        assert log is not None
        assert any(log_marker in line for line in log)
        process.send_signal(signal.SIGINT)
        output, errors = process.communicate(timeout=60)
    assert process.returncode == 130, errors
    assert find_processes(str(temp_dir)) == []
    if options:
        summary = json.loads(output)
        assert summary["problem"] == "interrupted"
        # Nothing is named that was never made.
        assert (summary["bundle"], summary["roots"]) == (None, None)
