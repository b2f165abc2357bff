"""The governed step lifecycle, shared by Dagster, `comity.step`, `comity exec`, adoption, and agents' extracts.

1. Request: `permit_requests.request_decision` submits the intent and waits for the decision.
2. Verify: `StepLifecycle.read_input` hashes an input and has the node check it before anything is parsed. A sealed
   input is then decrypted with a key from its writer (see `steps/lifecycle/keys.py`).
3. Start: `StepLifecycle.start` has the node record that the work is starting. Only then may the caller's code run.
4. Write: `OutputWriter.prepare_result` compares a result with the loaded inputs (see
   `steps/lifecycle/column_copies.py`), requests a second decision if the result contains copies of classified columns
   (see `steps/lifecycle/second_intent.py`), and removes what the permit withholds.
5. Check: `OutputWriter.check` compares the stored data, including older rows, with the permit, and hashes the data.
6. Record: `OutputWriter.record` has the node sign a record of the checked data.

Each kind of store implements `OutputWriter`. `StagedOutput` writes to a location that readers don't use, and commits
the data after it is recorded. A version is valid as soon as it is recorded, so if the process exits before the commit,
the next reader or writer moves the version into place. `SavedOutput` and `EngineOutput` can't stage data, so their data
is already in place before it is recorded.

Adoption writes nothing, and calls `StepLifecycle.record_existing_data`. An agent's inputs may be in several locations,
so `steps/agent_queries/extracts.py` searches for them itself.
"""
