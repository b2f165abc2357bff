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


def processes_naming(text: str) -> list[str]:
    """Command lines of processes that name a text, or run below it: those of the demo do one or the other."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            line = (process / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
            folder = str((process / "cwd").readlink())
        except OSError:
            continue
        if text in line or text in folder:
            found.append(line)
    return found


def test_pooled_query_demo_runs_and_verifies(place: Path) -> None:
    """The demo fails by itself if a claim does not hold."""
    done = subprocess.run(
        [SCRIPTS / "demo", "--pool", "--keep", place],
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "comity verify changed.proof" in done.stdout
    assert processes_naming(str(place)) == []


def test_two_organization_demo_runs_and_passes_audit(place: Path) -> None:
    """The demo fails by itself if a claim does not hold. `scripts/demo-audit` verifies what it has left."""
    done = subprocess.run(
        [SCRIPTS / "demo", "--keep", place], capture_output=True, text=True, timeout=300, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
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
        "Rows confirmed by the records: 6 of 6 rows (1 execute, 2 restrict, 1 approved, 1 copied, 1 recipient_changed)",
    ):
        assert phrase in done.stdout
    assert processes_naming(str(place)) == []
    audit = [SCRIPTS / "demo-audit", "--json", place]
    verified = json.loads(subprocess.run(audit, capture_output=True, check=True).stdout)
    assert [target["asset"] for target in verified["targets"]] == ["institute.example/survival"]
    table = place / "results/audit/decisions.csv"
    rows = table.read_bytes()
    table.write_bytes(rows.replace(b'"restrict"', b'"execute"'))
    assert b"decisions.csv was changed" in subprocess.run(audit, capture_output=True, check=False).stderr
    table.write_bytes(rows)
    bundle = place / "results/survival.bundle"
    data = bytearray(bundle.read_bytes())
    data[len(data) // 2] ^= 1
    bundle.write_bytes(data)
    assert subprocess.run(audit, capture_output=True, check=False).returncode == 1


@pytest.mark.xdist_group("demo")
def test_full_demo_confirms_all_its_claims(served: ServedDemo) -> None:
    status = served.stop()
    told = "".join(served.told)
    said = served.parse_result()
    place = served.place
    assert status == 0, told
    assert f"comity verify {place}/results/survival.bundle" in told
    assert said["organizations"] == 4
    # Each clinic's release, Clinic South's second, what it discarded, its run of dbt without one model, three releases
    # of pseudonyms, and the draft under the new rule; the click, the agent beyond its credential and twice after it was
    # revoked, and the referrals that are out of date.
    assert (said["permits"]["restrict"], said["refusals"]) == (9, 5)
    assert said["permits"]["execute"] >= 7
    assert said["rows_released"] == 86 + 131
    assert {name: said[name] for name in TRUE} == dict.fromkeys(TRUE, True)
    quoted = ("software_tpm_quoted",) if shutil.which("swtpm") else ()
    in_engine = ("restricted_in_postgresql",) if find_pg_ctl() else ()
    assert said["claims"] == dict.fromkeys((*REQUIRED_CHECKS, *quoted, *in_engine), True)
    assert len(said["phases"]) >= 10
    for name in TRUE:
        proof = said["proof"][name]
        assert proof["records"] or proof["runs"]
        assert all(RECORD.fullmatch(record) for record in proof["records"].values()), proof
        assert all(uuid.UUID(run) for run in proof["runs"].values()), proof
    bundle = Path(said["bundle"])
    roots = Path(said["roots"])
    report = verify_bundle(bundle.read_bytes(), parse_roots(roots.read_text(encoding="utf-8")), ENGINES)
    assert report.level == "re-judged"
    assert said["lineage_records"] == report.records
    assert [target["asset"] for target in report.targets] == ["institute.example/survival"]
    # As in the tests of the page: where no browser is, the officer has used the command.
    pictures = ("curves.png", "lineage.png", *(("approval.png", "result.png") if find_browser() else ()))
    assert ("approves in the web UI" in " ".join(told.split())) == bool(find_browser())
    for picture in pictures:
        assert (bundle.parent / picture).read_bytes().startswith(b"\x89PNG")
    assert processes_naming(str(place)) == []


@pytest.mark.parametrize(
    ("options", "reached"),
    [
        # Both nodes run.
        ([], "The clinic runs its Dagster project"),
        # Commands run, and programs that stay have begun to load.
        (["--json", "--no-browser"], "The institute drafts a coalition"),
    ],
)
def test_interrupted_demo_leaves_no_processes(options: list[str], reached: str, place: Path) -> None:
    with subprocess.Popen(
        [SCRIPTS / "demo", *options, "--keep", place],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as demo:
        log = demo.stderr if options else demo.stdout
        assert log is not None
        assert any(reached in line for line in log)
        demo.send_signal(signal.SIGINT)
        output, errors = demo.communicate(timeout=60)
    assert demo.returncode == 130, errors
    assert processes_naming(str(place)) == []
    if options:
        said = json.loads(output)
        assert said["problem"] == "interrupted"
        # Nothing is named that was never made.
        assert (said["bundle"], said["roots"]) == (None, None)
