import os

import fsspec
import pandas as pd

import comity


def read_table(url: str) -> pd.DataFrame:
    with fsspec.open(f"{url}/vendor.parquet") as file:
        return pd.read_parquet(file)


def write_outbound(table: pd.DataFrame) -> None:
    data = table.to_parquet(index=False)
    with fsspec.open(f"{os.environ['OUTBOUND_URL']}/vendor.parquet", "wb") as file:
        file.write(data)


def export_vendor(source: comity.Asset) -> None:
    with comity.step(outputs=[comity.Asset("lists/withdrawals", subject="patient_id")]) as step:
        step.write("lists/withdrawals", pd.read_csv(os.environ["WITHDRAWALS_URL"], dtype="string"))

    export = comity.Asset(
        "exports/vendor",
        load=lambda: read_table(os.environ["OUTBOUND_URL"]),
        save=write_outbound,
        write_mode="overwrite",
    )
    with comity.step(inputs=[source], outputs=[export]) as step:
        step.write("exports/vendor", step.read("staging/vendor"))


if __name__ == "__main__":
    export_vendor(comity.Asset("staging/vendor", load=lambda: read_table(os.environ["STAGING_URL"])))
