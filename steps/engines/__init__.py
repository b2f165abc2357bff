"""Tables that stay in an engine, such as a warehouse or Spark. Only numbers, hashes and distinct values leave it.

- `table`: the public `Table` and `Query`.
- `port`: the questions to an engine. `adapters/` answers them, and `connections` finds the adapter for a connection.
- `restricting`: the permitted part of a query. It is the only code that restricts in SQL.
- `contents`: the digest of a table, and its check against a permit.
- `publishing`: Comity writes a query's table. `looking`: a step writes its table, and Comity only checks.

Spec: docs/spec/table.md section 6.
"""
