"""The Dagster project of a clinic and of a practice, as their people wrote it for this release.

Each has a copy, beside its rules. `WITHDRAWN` names the patients who have withdrawn.
"""

import os
from pathlib import Path

import dagster as dg
import pandas as pd

from comity.dagster_bridge import GovernedFilesIOManager, govern


@dg.asset(metadata={"comity/subject": "patient_id"})
def withdrawals() -> pd.DataFrame:
    return pd.DataFrame({"patient_id": os.environ.get("WITHDRAWN", "p2").split()})


@dg.asset
def patients() -> pd.DataFrame:
    return pd.DataFrame(
        {
            "patient_id": ["p1", "p2", "p3", "p4"],
            "email": ["a@example.org", "b@example.org", "c@example.org", "d@example.org"],
            "last_name": ["Ames", "Berg", "Cole", "Dahl"],
            "born": ["1944-02-01", "1951-07-12", "1984-03-12", "1990-11-30"],
            "ward": ["north", "north", "south", "south"],
            "notes": ["first visit", "none", "write to ward@example.org", "none"],
            "refused": ["no", "no", "no", "yes"],
            "days": [306, 455, 12, 40],
        }
    )


@dg.asset(deps=["withdrawals"])
def partner_export(patients: pd.DataFrame) -> pd.DataFrame:
    return patients


@dg.asset
def registry_export(patients: pd.DataFrame) -> pd.DataFrame:
    return patients[["patient_id", "email", "ward", "notes", "days"]]


defs = govern(
    dg.Definitions(
        assets=[withdrawals, patients, partner_export, registry_export],
        resources={"io_manager": GovernedFilesIOManager(base=str(Path(__file__).parent / "tables"))},
    )
)
