"""The entry point of the full demo, which parses the arguments, runs every phase, and prints the results.

scripts/demo --all [--json] [--keep DIR] [--serve] [--no-browser]
"""

from __future__ import annotations

import argparse
import json
import shutil
import sys
import tempfile
from collections import Counter
from pathlib import Path
from typing import Any, Final

from comity.node.dev.interrupts import ignore_interrupts, install_interrupt_handlers
from comity.protocol.errors import ComityError
from demo_main import (
    phases_absence,
    phases_agent,
    phases_attested,
    phases_audit,
    phases_dbt,
    phases_faults,
    phases_governing,
    phases_launch,
    phases_preview,
    phases_reviews,
    phases_sealed,
    phases_studies,
    phases_values,
    phases_warehouse,
    phases_withdrawal,
    phases_work,
    phases_wrong,
)
from demo_main.accounts import choose_accounts
from demo_main.commands import CommandRunner, get_program_path
from demo_main.doors import expose_paths_to_other_users
from demo_main.founding import set_up_coalition
from demo_main.lineage import read_lineage
from demo_main.officer import OfficersBrowser, find_browser
from demo_main.organizations import ACCOUNTS, Participants
from demo_main.preparing import load_patients, prepare_folders_and_bytecode
from demo_main.processes import Supervisor
from demo_main.serving import serve_until_interrupted
from demo_main.stage import DemoState
from demo_main.story import DemoReporter

ROOT: Final = Path(__file__).resolve().parents[2]
FOLDER_PATH_BYTES_MAX: Final = 64
"""The maximum length of the demo folder's path. Node sockets are created under it, and a socket's path is limited to
103 bytes.
"""
INTERRUPTED_STATUS: Final = 130
PHASES_AFTER_RELEASE: Final = (
    phases_launch.launch_unauthorized_runs,
    phases_wrong.check_unpermitted_write_discarded,
    phases_dbt.run_dbt_project,
    phases_warehouse.run_warehouse_job,
    phases_work.pool_after_approval,
    phases_reviews.review_code_change,
    phases_reviews.approve_and_copy_result,
    phases_work.estimate_survival,
    phases_work.check_agent_delegation,
    phases_agent.run_agent_session,
    phases_preview.run_in_preview,
    phases_faults.export_and_verify_bundle,
    phases_studies.transfer_to_second_coalition,
    phases_attested.demonstrate_attestation,
    phases_values.link_pseudonymized_patients,
    phases_withdrawal.propagate_withdrawal,
    phases_faults.tamper_with_partner_file,
    phases_faults.replay_old_partner_file,
    phases_absence.decide_with_board_offline,
    phases_absence.revoke_agent_credential,
    phases_absence.restart_board,
    phases_absence.defer_with_owner_offline,
    phases_absence.run_without_quorum,
    phases_absence.restart_offline_nodes,
    phases_wrong.invalidate_and_roll_back,
    phases_sealed.seal_and_share_table,
    phases_governing.enable_ballots,
    phases_governing.change_policy,
    phases_governing.dismiss_board,
    phases_sealed.check_dismissed_board_gets_no_key,
    phases_audit.run_audit,
    phases_audit.detect_deleted_decision,
)


def main() -> int:
    """Run the demo and return its exit status, which is 0 only if every check passed."""
    arguments = parse_arguments()
    install_interrupt_handlers()
    out = sys.stderr if arguments.json else sys.stdout
    story = DemoReporter(out)
    supervisor = Supervisor()
    folder = _create_demo_folder(arguments.keep)
    outcome: dict[str, Any] = {}
    problem = ""
    try:
        outcome = run_phases(folder, story, supervisor, hold=arguments.serve, look=not arguments.no_browser)
    except KeyboardInterrupt:
        problem = "interrupted"
    except (ComityError, OSError) as exc:
        problem = f"{type(exc).__name__}: {exc}"
    finally:
        ignore_interrupts()
        supervisor.stop_all()
        results = _clean_up(folder, keep=arguments.keep is not None, finished=not problem)
    if problem:
        print(f"\nThe demo failed: {problem}", file=out, flush=True)
    _print_conclusion(story, results, out, arguments.keep, problem)
    summary = build_json_summary(story, outcome, results, problem)
    if arguments.json:
        print(json.dumps(summary), flush=True)
    if problem == "interrupted":
        return INTERRUPTED_STATUS
    return 0 if story.is_complete and not problem else 1


def parse_arguments() -> argparse.Namespace:
    """Parse and validate the demo's command-line options."""
    parser = argparse.ArgumentParser(
        prog="scripts/demo",
        description=(
            "Run a federated pipeline on clinical data across four organizations, each with its own node"
            " process, keys, and store."
        ),
        epilog="The demo exits with status 0 only if every check passes.",
    )
    parser.add_argument(
        "--all",
        action="store_true",
        help=("Run the full demo. Implied by --json, --serve, and --no-browser."),
    )
    parser.add_argument(
        "--json",
        action="store_true",
        help="Print a one-line JSON summary to stdout, and write the log to stderr.",
    )
    parser.add_argument(
        "--keep",
        type=Path,
        metavar="DIR",
        help=("Keep the node directories, bundle, and images in DIR, which must be new or empty."),
    )
    parser.add_argument(
        "--serve",
        action="store_true",
        help="Keep the nodes running until you press Ctrl-C, and suggest commands to try.",
    )
    parser.add_argument(
        "--no-browser",
        action="store_true",
        help="Use `comity approve` for approvals, even if a browser is available.",
    )
    arguments = parser.parse_args()
    keep: Path | None = arguments.keep
    if keep is not None:
        arguments.keep = keep = keep.absolute()
        if keep.exists() and (not keep.is_dir() or any(keep.iterdir())):
            parser.error(f"{keep} already exists and is not an empty directory.")
        if len(str(keep).encode()) > FOLDER_PATH_BYTES_MAX:
            parser.error(
                f"The --keep path must be at most {FOLDER_PATH_BYTES_MAX} bytes long, because node sockets are"
                " created under it."
            )
    return arguments


def _create_demo_folder(keep: Path | None) -> Path:
    """Create the demo's folder. Other users can traverse it to reach their own folders, but cannot list it."""
    folder = keep if keep is not None else Path(tempfile.mkdtemp(prefix="comity-demo-", dir="/tmp"))
    folder.mkdir(parents=True, exist_ok=True)
    folder.chmod(0o711)
    return folder


def run_phases(
    place: Path, story: DemoReporter, supervisor: Supervisor, *, hold: bool, look: bool
) -> dict[str, Any]:
    """Run all phases of the demo, and return the summary fields other than the check results.

    Args:
        hold: Whether to keep everything running at the end, until the user presses Ctrl-C.
        look: Whether the officer approves in a browser, if one is available.
    """
    mount_message = expose_paths_to_other_users((Path(sys.base_prefix), Path(sys.prefix), ROOT, place))
    accounts = choose_accounts(ACCOUNTS, place)
    cast = Participants.from_folder(place, accounts.by_name)
    results = place / "results"
    results.mkdir(mode=0o755)
    with story.track_phase("prepare", "Preparing directories and precompiling Python modules"):
        story.print_message(accounts.sentence + (f" {mount_message}" if mount_message else ""))
        prepare_folders_and_bytecode(cast, supervisor)
        patients = load_patients(cast)
    stage = DemoState(cast, story, supervisor, CommandRunner(supervisor), {}, {}, patients, results)
    try:
        browser = find_browser() if look else ""
        stage.browser = OfficersBrowser(browser) if browser else None
        set_up_coalition(stage)
        phases_work.release_patient_data(stage)
        for phase in PHASES_AFTER_RELEASE:
            phase(stage)
        stage.drawn.result()
        stage.collect_decisions()
        outcome = _collect_counts(stage) | {
            "import_dagster_cpu_s": round(stage.import_dagster_cpu_s, 2),
            "accounts": accounts.sentence,
        }
        if hold:
            serve_until_interrupted(stage, own_view=bool(mount_message))
        return outcome
    finally:
        supervisor.stop_all()
        for service in stage.services.values():
            # The killed service may have left its socket file behind.
            service.stop()
        if stage.browser is not None:
            stage.browser.close()


def _collect_counts(stage: DemoState) -> dict[str, Any]:
    outcomes = Counter(row["outcome"] for row in stage.decisions.values())
    return {
        "organizations": len(stage.cast.organizations),
        "permits": {"execute": outcomes["execute"], "restrict": outcomes["restrict"]},
        "refusals": outcomes["refuse"],
        "rows_released": stage.rows_released,
        "lineage_records": read_lineage(stage.results / "survival.bundle").records,
    }


def _clean_up(place: Path, *, keep: bool, finished: bool) -> Path:
    """Delete the demo's files unless `keep` is set, and return the path of the results folder.

    If the demo finished, the results folder is not deleted, because the final output refers to it.
    """
    results = place / "results"
    if keep:
        return results
    if not finished:
        shutil.rmtree(place, ignore_errors=True)
        return results
    for child in place.iterdir():
        if child != results:
            shutil.rmtree(child, ignore_errors=True)
    return results


def _print_conclusion(story: DemoReporter, results: Path, out: Any, keep: Path | None, problem: str) -> None:
    """Print whether the checks passed, where the result files are, and, after a success, what to try next."""
    missing = story.list_failed_checks()
    print(f"\n{story.seconds:7.1f} s  ", end="", file=out)
    if missing:
        print(f"Checks that did not pass: {', '.join(name.replace('_', ' ') for name in missing)}", file=out)
    else:
        print("All checks passed.", file=out)
    if results.exists():
        for path in sorted(results.iterdir()):
            print(f"          {path}", file=out)
        if keep is None:
            print(
                "          The node directories were deleted. To delete these files too, run: rm -r"
                f" {results.parent}",
                file=out,
            )
    if not missing and not problem:
        print_next_steps(results, keep, out)
    out.flush()


def print_next_steps(results: Path, keep: Path | None, out: Any) -> None:
    """Print suggestions for what to try after the demo. `keep` is the `--keep` folder, if one was specified."""
    verify = (
        f"{get_program_path('comity')} verify {results / 'survival.bundle'} --roots {results / 'roots.toml'}"
    )
    print("\n          Next steps", file=out)
    keep_hint = (
        ()
        if keep is not None
        else (("Keep all node directories and stores", f"{ROOT / 'scripts/demo'} --all --keep DIR"),)
    )
    for description, command in (
        ("Verify the lineage yourself, without a node or network access", verify),
        *keep_hint,
        ("Explore the running nodes, and try killing one", f"{ROOT / 'scripts/demo'} --serve"),
        (
            ("Run step code as a separate user that cannot read the node's keys (the demo does not do this)"),
            f"{ROOT / 'docs/operate.md'}",
        ),
        ("Govern your own project", f"{ROOT / 'docs/dagster.md'}"),
    ):
        print(f"          {description}:\n              {command}", file=out)


def build_json_summary(
    story: DemoReporter, outcome: dict[str, Any], results: Path, problem: str
) -> dict[str, Any]:
    """Build the JSON object that `--json` prints.

    `proof` lists the records and runs that support each check, and `observed` combines them with the check's result.
    `bundle` and `roots` are null if the demo stopped before creating those files.
    """
    claims = story.get_check_results()
    proof = {name: proof.as_json() for name, proof in story.proofs.items()}
    files = {"bundle": results / "survival.bundle", "roots": results / "roots.toml"}
    return {
        **outcome,
        **claims,
        "claims": claims,
        "observed": {name: {"holds": passed, **proof.get(name, {})} for name, passed in claims.items()},
        **{name: str(path) if path.exists() else None for name, path in files.items()},
        "seconds": round(story.seconds, 1),
        "phases": [
            {"name": phase.name, "title": phase.title, "seconds": round(phase.seconds, 1), "said": phase.said}
            for phase in story.phases
        ],
        "proof": proof,
        **({"problem": problem} if problem else {}),
    }


if __name__ == "__main__":
    sys.exit(main())
