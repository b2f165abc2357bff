"""Tables that stay in an engine, such as a warehouse or Spark. Comity restricts, checks and hashes them there.

- `table`: the public `Table` and `Query`.
- `port`: the questions to an engine. `adapters/` answers them, and `connections` finds the adapter for a connection.
- `restricting`: the permitted part of a query. It is the only code that restricts in SQL.
- `query_parsing`, `lost_classes`: whether SQL only reads, and the classes that follow through it.
- `contents`: the digest of a table, and its check against a permit. `reading`: its verified rows, in memory.
- `contact_search`, `column_shapes`: contact data in the rows, and the shapes of columns for a review.
- `publishing`: Comity writes a query's table. `step_written_tables`: a step writes its table, and Comity only checks.
- `postgresql_statistics`: removes withheld values from PostgreSQL's samples, after either.

Spec: docs/spec/table.md section 6.
"""
