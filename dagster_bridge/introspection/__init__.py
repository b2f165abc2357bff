"""Everything that is read from Dagster, including its internals.

`internals` lists the parts of Dagster that are not public.
"""
