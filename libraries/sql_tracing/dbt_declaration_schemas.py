"""Defines the summary of a dbt project that the linter, `comity init`, and the node compare with a policy."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class DbtDeclaration:
    """A dbt model, seed, snapshot, or source, with the classes that it declares."""

    id: str
    """dbt's unique ID, such as `source.shop.crm.customers`."""
    asset: str
    """The asset's name. For an ephemeral model, this is the name that it would have as a table."""
    is_built: bool = True
    """Whether dbt writes the table. False for sources and ephemeral models."""
    classes: dict[str, str] = field(default_factory=dict[str, str])
    """The declared class of each column. The class of the table itself is stored under the empty string."""
    invalid: list[str] = field(default_factory=list[str])
    """The columns whose `meta.comity` is misspelled or malformed. The empty string means the table itself."""
    readers: list[str] = field(default_factory=list[str])
    """For a table that dbt doesn't write, the IDs of the first downstream tables that it does write."""
    former_assets: list[str] = field(default_factory=list[str])
    """The names that the asset would have without its version, and with its folder as its schema."""

    @property
    def is_source(self) -> bool:
        return self.id.startswith("source.")


@dataclass(frozen=True, slots=True)
class DbtDeclarationsRequest:
    """A dbt project's declarations, to compare with the active policies."""

    run: str
    tables: list[DbtDeclaration]
    other_assets: list[str] = field(default_factory=list[str])
    """The assets that the code location materializes without this dbt project."""
