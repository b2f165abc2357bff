"""The demo's PostgreSQL phase, in which one step loads a table directly and another passes a query to Comity."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path

import psycopg2

from demo_main.commands import get_program_path
from demo_main.phases_work import require_materialized
from demo_main.processes import DemoError
from demo_main.runs import RUN_TIMEOUT_S, build_organization_environment
from demo_main.stage import DemoState
from postgresql_server import find_pg_ctl, run_postgresql


def run_warehouse_job(stage: DemoState) -> None:
    """Run Clinic South's PostgreSQL job under the clinic's own policy, and check the restricted output."""
    south = stage.cast.south
    story = stage.story
    with story.track_phase(
        "warehouse",
        "Clinic South stores its tables in PostgreSQL, and Comity applies restrictions in the database",
    ):
        if find_pg_ctl() is None:
            story.print_message("Skipping the warehouse example, because PostgreSQL is not installed.")
            return
        with run_postgresql("UTC") as server_url:
            url = server_url.replace("+psycopg2", "")
            folder = Path(server_url.partition("host=")[2])
            if south.account.uid is not None:
                # Allow only the clinic's user to access the server's socket.
                os.chown(folder, -1, south.account.uid)
                folder.chmod(0o710)
            project = south.project_folder
            arguments = [
                "job",
                "execute",
                "-f",
                str(project / "warehouse.py"),
                "-d",
                str(project),
                "-j",
                "warehouse",
            ]
            environment = build_organization_environment(south, stage.cast.exchange, {"WAREHOUSE_URL": url})
            result = stage.supervisor.run(
                [get_program_path("dagster"), *arguments], south.account, environment, project, RUN_TIMEOUT_S
            )
            if result.status != 0:
                raise DemoError(
                    f"The PostgreSQL run exited with status {result.status}:\n{result.errors[-4000:]}"
                )
            with closing(psycopg2.connect(url)) as connection, connection.cursor() as cursor:
                cursor.execute("select * from cohort")
                columns = [column[0] for column in cursor.description or ()]
                rows = cursor.fetchall()
        run = stage.get_worker(south).read_latest_run("warehouse")
        require_materialized(run, "admissions", "cohort")
        loaded = run.made["admissions"]
        cohort = run.made["cohort"]
        story.print_message(
            f"admissions -> {loaded['comity/outcome']}: the step loads the table, and Comity hashes it in"
            f" the database. cohort -> {cohort['comity/outcome']}: {len(rows)} rows, columns"
            f" {', '.join(columns)}. Example row: {rows[0]}"
        )
        story.record_check(
            "restricted_in_postgresql",
            {
                "the institution column is withheld": "inst" not in columns
                and cohort["comity/columns_withheld"] == ["inst"],
                "patient IDs are pseudonymized": all(row[0].startswith("p_") for row in rows),
                "ages are rounded to decades": all(row[1] % 10 == 0 for row in rows),
                "the input was verified": cohort["comity/inputs"][0]["actuation"] == loaded["comity/record"],
            },
            records={"intent": cohort["comity/intent"], "actuation": cohort["comity/record"]},
            runs={"warehouse": run.id},
        )
