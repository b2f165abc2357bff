"""The deployment, operations, and oracle for the end-to-end test that withheld values never leak.

The test itself is `tests/test_data_leak_tracking.py`.

| Module | Contents |
|---|---|
| `oracle` | The marker values, what the active rules forbid, and the checks. It imports nothing from Comity. |
| `project` | The clinic's Dagster project, with an outgoing asset for each way to materialize an asset. |
| `script` | The clinic's script, with an outgoing asset for each kind of location that `comity.step` supports. |
| `stores` | Functions that read each of these assets without Comity. |
| `policies` | Functions that write the active rules as policy files, as a user would. |
| `deployment` | Real nodes, and the ways in which users, Dagster, and an agent interact with them. |
| `operations` | One method per operation, which performs an action and passes the result to the oracle. |

These modules add the operations after which a record may no longer describe the stored data:

| Module | Contents |
|---|---|
| `record_oracle` | When a step may rely on a record, and what adoption and inspection promise. It doesn't use Comity. |
| `tables` | The tables that are changed outside Comity, and direct access to them. |
| `table_project` | The Dagster project that defines and uploads these tables. |
| `table_runs` | Runs that project, `comity adopt`, and `comity inspect`. |
| `table_operations` | Writing, editing, renaming, wiping, adopting, inspecting, and uploading a table. |
| `list_operations` | Replacing the withdrawal list, and confirming that it has shrunk. |
| `view_operations` | Reading an unhashed dbt view after its source has changed. |
| `relation_operations` | Building a dbt export with another target, as a version, or without Comity. |
| `claim_operations` | Comparing `comity why`, the web UI's API, and reports with the stored tables. |
| `table_episodes` | The fixed episodes for CI, and the generator of random ones. |

These modules add `comity export`:

| Module | Contents |
|---|---|
| `export_sources` | The command's sources, with and without records, and a watch on its temporary directory. |
| `export_operations` | Running the command, and searching its destination, bundle, and output, and partners' nodes. |
| `export_episodes` | The fixed episodes for CI, and the generator of random ones. |
"""
