"""Sample data frames of the kinds that everyday pandas code produces, such as pivots and grouped results."""

from decimal import Decimal
from uuid import UUID

import numpy as np
import pandas as pd

STAYS = pd.DataFrame(
    {
        "ward": ["north", "south", "north", "east", "south", "north"],
        "sex": list("fmmffm"),
        "year": [2024, 2025] * 3,
        "days": [3, 40, 8, 21, 1, 13],
        "cost": [1.5, 0.1, None, 7.25, 1 / 3, 2.0],
        "day": pd.date_range("2026-01-01", periods=6, freq="20D"),
    }
)
_BANDS = pd.cut(STAYS.days, [1, 10, 30, 50, 99])
_MONTHS = STAYS.day.dt.to_period("M")
_ZONED = STAYS.day.dt.tz_localize("Europe/Berlin")
_COLUMNS = {
    "cut": _BANDS,
    "cut with open ends": pd.cut(STAYS.cost, [-np.inf, 1, np.inf], right=False),
    "cut of dates": pd.cut(STAYS.day, 2),
    "cut with integer labels": pd.cut(STAYS.days, 3, labels=[3, 1, 2]),
    "qcut": pd.qcut(STAYS.cost, 3),
    "intervals": pd.interval_range(0, 6),
    "periods": _MONTHS.where(STAYS.days > 1),
    "UUIDs": [None, *(UUID(int=n) for n in range(5))],
    "seconds": STAYS.day.astype("datetime64[s]"),
    "zoned seconds": _ZONED.dt.as_unit("s"),
    "ordered integers": pd.Categorical([3, 1, None, 3, 2, 1], [3, 9, 2, 1], ordered=True),
    "float categories": STAYS.cost.astype("category"),
    "boolean categories": (STAYS.days > 9).astype("category"),
    "date categories": STAYS.day.dt.date.astype("category"),
    "zoned categories": _ZONED.dt.as_unit("s").astype("category"),
    "period categories": _MONTHS.astype("category"),
    "decimal categories": pd.Categorical([Decimal("1.50"), Decimal("0.25")] * 3),
}
FRAMES = {
    **{name: STAYS[["days"]].assign(value=column) for name, column in _COLUMNS.items()},
    "empty cut": STAYS[["days"]].assign(band=_BANDS)[:0],
    "describe": STAYS[["days", "cost"]].describe(),
    "corr": STAYS[["days", "cost"]].corr(),
    "groupby": STAYS.groupby("ward")[["days"]].mean(),
    "groupby two keys": STAYS.groupby(["ward", "year"])[["days"]].sum(),
    "groupby bands": STAYS.groupby(_BANDS, observed=True)[["cost"]].sum(),
    "groupby months": STAYS.groupby(_MONTHS)[["days"]].sum(),
    "groupby describe": STAYS.groupby("ward")[["days"]].describe(),
    "several aggregates": STAYS.groupby("ward").agg({"days": ["min", "max"]}).reset_index(),
    "value_counts": STAYS.value_counts(["ward", "sex"]).to_frame(),
    "resample": STAYS.resample("MS", on="day")[["days"]].sum(),
    "pivot by strings": STAYS.pivot_table("days", "ward", "sex"),
    "pivot by integers": STAYS.pivot_table("days", "ward", "year"),
    "pivot by times": STAYS.pivot_table("days", "ward", _ZONED),
    "pivot by dates": STAYS.pivot_table("days", "ward", STAYS.day.dt.date),
    "pivot by months": STAYS.pivot_table("days", "ward", _MONTHS),
    "pivot of two values": STAYS.pivot_table(["days", "cost"], "ward", "year"),
    "crosstab with margins": pd.crosstab(STAYS.ward, STAYS.year, margins=True),
    "crosstab of booleans": pd.crosstab(STAYS.ward, STAYS.days > 9),
    "crosstab of bands": pd.crosstab(STAYS.ward, _BANDS.astype(object)),
    "matrix": pd.DataFrame(np.eye(2)),
}
UNNAMED_INDEX_FRAMES = {
    "time series": pd.DataFrame({"days": [1, 2]}, index=pd.date_range("2026-01-01", periods=2)),
    "transposed": STAYS[["days", "year"]].T,
    "quantiles": STAYS[["days"]].quantile([0.1, 0.9]),
}
"""Frames with data in an unnamed index, which no policy can classify."""


def assert_frames_identical(actual, expected):
    pd.testing.assert_frame_equal(actual, expected, check_freq=False, check_exact=True)
