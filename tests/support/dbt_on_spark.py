"""A script that runs dbt-spark under a Comity plan, in a Spark session that already contains some tables.

Usage: `python dbt_on_spark.py PLAN STATEMENT...`

The SQL statements run first. After the dbt run, the script writes the contents of all tables to `found.json`.
"""

import json
import sys
from contextlib import suppress
from pathlib import Path

from comity.steps.dbt.__main__ import main
from comity.steps.engines.connections import connect_engine
from comity.steps.engines.contents import measure_rows
from warehouses.spark import run_spark_session

if __name__ == "__main__":
    plan, *statements = sys.argv[1:]
    with run_spark_session(str(Path.cwd()), {"spark.master": "local[1]"}) as spark:
        for statement in statements:
            spark.sql(statement)
        with suppress(SystemExit):
            main([plan, "run", "--profiles-dir", "."])
        tables = {
            name: [row.asDict() for row in sorted(spark.table(f"shop.{name}").collect())]
            for _, name, is_temporary in spark.sql("show tables in shop").collect()
            if not is_temporary
        }
        with connect_engine(spark, "the test") as engine:
            digest = measure_rows(engine, "shop.visits", is_applied=True).digest
    Path("found.json").write_text(json.dumps([tables, digest]))
