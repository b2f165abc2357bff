"""The steps of a clinic and its partners, as their people wrote them for this release, with `comity.step`."""

from pathlib import Path

import pandas as pd

import comity


def store(home: Path) -> comity.Files:
    """Each member has a folder of its own. The study and the alliance have one exchange each."""
    study, alliance = home.parent / "copies", home.parent / "carried"
    own = home.parent / f"{home.name}-own"
    if home.name == "ministry":
        return comity.Files(own, exchange=alliance)
    return comity.Files(own, exchange=study, publish=["released", "counts", "enrolment"])


def write(home: Path, asset: str, values: dict[str, list[object]]) -> None:
    with comity.step(outputs=[asset], home=home, store=store(home)) as step:
        step.write(asset, pd.DataFrame(values))


def derive(home: Path, asset: str, source: str, **options: object) -> dict[str, list[object]]:
    """Pass a table on. Returns its values."""
    output = comity.Asset(asset, **options)
    with comity.step(inputs=[source], outputs=[output], home=home, store=store(home)) as step:
        table = step.read(source)
        step.write(asset, table)
    return table.to_dict("list")


def carry(home: Path) -> None:
    """The clinic takes its pool of the study into the alliance."""
    exchange = {"ministry.example": str(home.parent / "carried")}
    files = comity.Files(home.parent / "clinic-own", exchange=exchange, publish=["regional"])
    derive(home, "regional", "pool", store=files)
