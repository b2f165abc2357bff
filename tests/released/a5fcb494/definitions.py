"""The Dagster projects of a clinic and its partner, as written for 0.6.0.

`COMITY_HOME` selects the project, and is empty in a workload. `OPT_OUTS` sets how many patients have opted out.
"""

import os
from pathlib import Path

import dagster as dg
import pandas as pd

from comity.dagster_bridge import GovernedFilesIOManager, govern, partner_assets

HOME = Path(os.environ["COMITY_HOME"] or Path(os.environ["STUDY"], "clinic"))
PATIENT_IDS = range(1001, 1041)
READ = {}


@dg.asset(metadata={"comity/subject": "patient_id"})
def opt_outs() -> pd.DataFrame:
    return pd.DataFrame({"patient_id": PATIENT_IDS[: int(os.environ.get("OPT_OUTS", "20"))]})


@dg.asset
def patients() -> pd.DataFrame:
    return pd.DataFrame(
        {
            "patient_id": PATIENT_IDS,
            "email": [f"patient{number}@example.org" for number in PATIENT_IDS],
            "ward": [("north", "south")[number % 2] for number in PATIENT_IDS],
            "days": [1 + number % 11 for number in PATIENT_IDS],
        }
    )


@dg.asset(deps=["opt_outs"])
def registry_export(patients: pd.DataFrame) -> pd.DataFrame:
    return patients


@dg.asset
def partner_export(patients: pd.DataFrame) -> pd.DataFrame:
    return patients


@dg.asset
def contacts(patients: pd.DataFrame) -> pd.DataFrame:
    """An adopted internal table that has a personal column."""
    return patients[["email", "ward"]]


@dg.asset
def ward_export(patients: pd.DataFrame) -> pd.DataFrame:
    """An adopted export that complies with the policy."""
    return patients[["ward", "days"]]


@dg.asset
def tickets_export(patients: pd.DataFrame) -> pd.DataFrame:
    """An adopted export that would fail the PII scan, which 0.6.0 didn't run during adoption."""
    return pd.DataFrame({"ward": patients["ward"], "notes": "Please reply to " + patients["email"]})


@dg.asset
def overview(contacts: pd.DataFrame, ward_export: pd.DataFrame) -> pd.DataFrame:
    READ.update(contacts=contacts.to_dict("list"), ward_export=ward_export.to_dict("list"))
    return pd.DataFrame({"rows": [len(contacts), len(ward_export)]})


@dg.asset
def nightly_counts() -> pd.DataFrame:
    """A table that a trusted workload writes."""
    return pd.DataFrame({"visits": [7]})


@dg.asset(ins={"clinic": dg.AssetIn(["clinic.example", "partner_export"])})
def survival(clinic: pd.DataFrame) -> pd.DataFrame:
    READ["survival"] = clinic.to_dict("list")
    return clinic


if HOME.name == "institute":
    assets = [*partner_assets(), survival]
else:
    exports = [registry_export, partner_export, ward_export, tickets_export]
    assets = [opt_outs, patients, contacts, overview, nightly_counts, *exports]

files = GovernedFilesIOManager(base=f"{HOME}-tables")
defs = govern(dg.Definitions(assets=assets, resources={"io_manager": files}))
