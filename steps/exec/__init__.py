"""`comity exec`: a command without Dagster.

Begin with `governed_process`.
"""
