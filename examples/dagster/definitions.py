import dagster as dg
import pandas as pd


@dg.asset
def patients() -> pd.DataFrame:
    return pd.DataFrame(
        {
            "patient_id": ["p1", "p2", "p3"],
            "email": ["a@example.org", "b@example.org", "c@example.org"],
            "ward": ["north", "north", "south"],
            "days": [306, 455, 12],
        }
    )


@dg.asset
def partner_export(patients: pd.DataFrame) -> pd.DataFrame:
    return patients[patients.days > 0]


defs = dg.Definitions(assets=[patients, partner_export])
