"""A clinic works in PostgreSQL: one step loads a table by itself, and another hands Comity a query."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path

import psycopg2

from demo_main.commands import program
from demo_main.phases_work import require_made
from demo_main.processes import DemoError
from demo_main.runs import RUN_S, environment_of
from demo_main.stage import Stage
from postgresql import control_program, postgresql


def query(stage: Stage) -> None:
    """Run the warehouse of Clinic South, under its own rules."""
    south, story = stage.cast.south, stage.story
    with story.phase(
        "warehouse",
        "Clinic South stores its tables in PostgreSQL, and Comity applies restrictions in the database",
    ):
        if control_program() is None:
            story.say("Skipping the warehouse example, because PostgreSQL is not installed.")
            return
        with postgresql("UTC") as given:
            url, folder = given.replace("+psycopg2", ""), Path(given.partition("host=")[2])
            if south.account.uid is not None:
                # Only the clinic reaches the server's socket.
                os.chown(folder, -1, south.account.uid)
                folder.chmod(0o710)
            project = south.project_folder
            words = [
                "job",
                "execute",
                "-f",
                str(project / "warehouse.py"),
                "-d",
                str(project),
                "-j",
                "warehouse",
            ]
            environment = environment_of(south, stage.cast.exchange, {"WAREHOUSE_URL": url})
            done = stage.supervisor.run(
                [program("dagster"), *words], south.account, environment, project, RUN_S
            )
            if done.status != 0:
                raise DemoError(
                    f"The PostgreSQL run exited with status {done.status}:\n{done.errors[-4000:]}"
                )
            with closing(psycopg2.connect(url)) as connection, connection.cursor() as cursor:
                cursor.execute("select * from cohort")
                columns, rows = [column[0] for column in cursor.description or ()], cursor.fetchall()
        run = stage.worker(south).read("warehouse")
        require_made(run, "admissions", "cohort")
        loaded, cohort = run.made["admissions"], run.made["cohort"]
        story.say(
            f"admissions -> {loaded['comity/outcome']}: the step loads the table, and Comity hashes it in"
            f" the database. cohort -> {cohort['comity/outcome']}: {len(rows)} rows, columns"
            f" {', '.join(columns)}. Example row: {rows[0]}"
        )
        story.claim(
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
