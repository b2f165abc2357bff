"""Another team's code location in the cluster tests, which doesn't use Comity."""

import dagster as dg


@dg.asset
def invoices() -> int:
    return 3


defs = dg.Definitions(assets=[invoices], executor=dg.in_process_executor)
