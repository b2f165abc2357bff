"""Commands about what was made: lineage, uses, verification, and reports for auditors."""
