"""Restricts, checks, and hashes tables inside their database engine, such as a warehouse or Spark.

- `steps/engines/table.py`: the public `Table` and `Query` classes.
- `steps/engines/engine_base.py`: the engine interface. The modules in `adapters/` implement it, and
  `steps/engines/connections.py` selects the adapter for a connection.
- `steps/engines/restricting.py`: builds the permitted part of a query. `steps/dbt/plain_sql.py` reuses it where
  temporary tables and Python functions aren't available.
- `steps/engines/query_parsing.py`, `steps/engines/lost_classes.py`: check that SQL is read-only, and trace classes
  through it.
- `steps/engines/contents.py`: hashes a table and checks it against a permit.
- `steps/engines/reading.py`: loads a table's verified rows into memory, with `Engine.open_row_reader`.
  `steps/engines/postgresql_rows.py` and `steps/engines/driver_rows.py` implement that reader, and
  `steps/engines/python_types.py` adapts its result for `step.read`.
- `steps/engines/postgresql_records.py`: fetches and splits the binary rows for the PostgreSQL reader.
- `steps/engines/postgresql_snapshots.py`: keeps a PostgreSQL snapshot consistent with concurrent reloads.
- `steps/engines/contact_search.py`, `steps/engines/column_shapes.py`: scan rows for PII, and profile columns for a
  policy review.
- `steps/engines/publishing.py`: writes a query's result to its table.
- `steps/engines/step_written_tables.py`: checks a table that a step writes directly.
- `steps/engines/postgresql_statistics.py`: removes withheld values from PostgreSQL's statistics after either kind of
  write.

Spec: docs/spec/table.md section 6.
"""
