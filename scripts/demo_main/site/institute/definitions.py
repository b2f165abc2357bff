"""The institute's pipeline: it pools the data that the clinics release, and estimates survival from it.

The clinics' assets appear here automatically, as external assets with their provenance.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

import dagster as dg
import pandas as pd

from comity.dagster_bridge import GovernedFilesIOManager, govern, partner_assets, partner_sensor

HOME = Path(os.environ["DAGSTER_HOME"]).parent
EXCHANGE = {"*": os.environ["COMITY_EXCHANGE"]}
"""The locations of partners' copies, by the partner that writes there."""
STORE: dict[str, object] = {}
if "STUDY_BUCKET" in os.environ:
    EXCHANGE["clinic-north.example"] = os.environ["STUDY_BUCKET"]
    STORE = {
        "endpoint_url": dg.EnvVar("STUDY_STORE"),
        "key": dg.EnvVar("STUDY_KEY"),
        "secret": dg.EnvVar("STUDY_SECRET"),
    }
CLINICS: Mapping[str, dg.AssetIn] = {
    "north": dg.AssetIn(dg.AssetKey(["clinic-north.example", "released"])),
    "south": dg.AssetIn(dg.AssetKey(["clinic-south.example", "released"])),
}


@dg.asset(ins=CLINICS)
def pooled(north: pd.DataFrame, south: pd.DataFrame) -> pd.DataFrame:
    """The combined patient data released by the two clinics."""
    return pd.concat([north, south], ignore_index=True)


@dg.asset
def survival(pooled: pd.DataFrame) -> pd.DataFrame:
    """Kaplan-Meier curves by sex, and a Cox model of sex, performance status, and age decade."""
    from lifelines import CoxPHFitter, KaplanMeierFitter

    tables: list[pd.DataFrame] = []
    for sex, rows in pooled.groupby("sex"):
        curve = KaplanMeierFitter().fit(rows["time"], rows["status"]).survival_function_
        tables.append(
            pd.DataFrame(
                {"statistic": "survival", "of": f"sex={sex}", "time": curve.index, "value": curve.iloc[:, 0]}
            )
        )
    complete = pooled[["time", "status", "sex", "ph.ecog", "age_decade"]].dropna()
    cox = CoxPHFitter().fit(complete, "time", "status")
    for statistic, values in (("coefficient", cox.params_), ("standard_error", cox.standard_errors_)):
        tables.append(
            pd.DataFrame(
                {"statistic": statistic, "of": values.index, "time": 0.0, "value": values.to_numpy()}
            )
        )
    return pd.concat(tables, ignore_index=True)


@dg.asset(ins=CLINICS)
def enrolment(north: pd.DataFrame, south: pd.DataFrame) -> pd.DataFrame:
    """The number of patients that each clinic has released."""
    return pd.DataFrame({"clinic": ["north", "south"], "patients": [len(north), len(south)]})


@dg.asset(ins={"south": CLINICS["south"]})
def outcomes(south: pd.DataFrame) -> pd.DataFrame:
    """Clinic South's patients by sex, shared with all members."""
    return south.groupby("sex")["status"].agg(patients="size").reset_index()


@dg.asset(key=["drafts", "events_by_ecog"])
def events_by_ecog(pooled: pd.DataFrame) -> pd.DataFrame:
    """Deaths by performance status, for an agent to analyze."""
    grouped = pooled.groupby("ph.ecog")["status"]
    return grouped.agg(patients="size", deaths="sum").reset_index()


@dg.asset
def summary(survival: pd.DataFrame) -> pd.DataFrame:
    """The model coefficients, for the study register."""
    return survival[survival["statistic"] == "coefficient"].reset_index(drop=True)


@dg.asset(ins={name: dg.AssetIn([f"clinic-{name}.example", "referrals"]) for name in CLINICS})
def linked(north: pd.DataFrame, south: pd.DataFrame) -> pd.DataFrame:
    """Patients who visited both clinics, matched by pseudonym."""
    return north.merge(south)


ASSETS = (
    pooled,
    survival,
    enrolment,
    outcomes,
    events_by_ecog,
    summary,
    *([linked] if "DEMO_LINKS" in os.environ else []),
)
"""`linked` loads only after the clinics have released its inputs."""
JOBS = {
    asset.key.path[-1]: dg.define_asset_job(f"make_{asset.key.path[-1]}", selection=[asset])
    for asset in ASSETS
}

defs = govern(
    dg.Definitions(
        assets=[*ASSETS, *partner_assets()],
        jobs=list(JOBS.values()),
        sensors=[
            partner_sensor(
                "pooling",
                watch=["clinic-north.example/released", "clinic-south.example/released"],
                job=JOBS["pooled"],
                exchange=EXCHANGE,
                exchange_options=STORE,
                minimum_interval_seconds=1,
                default_status=dg.DefaultSensorStatus.RUNNING,
            )
        ],
        executor=dg.in_process_executor,
        resources={
            "io_manager": GovernedFilesIOManager(
                base=str(HOME / "assets"), exchange=EXCHANGE, exchange_options=STORE, publish=["outcomes"]
            )
        },
    ),
    purpose="survival_study",
    wait_max_s=float(os.environ.get("COMITY_WAIT_S", "60")),
)
