"""The governed step lifecycle, shared by Dagster, `comity.step`, `comity exec`, adoption, and agents' extracts.

1. Request: `permit_requests.request_decision` submits the intent and waits for the decision.
2. Verify: `StepLifecycle.read_input` hashes an input and has the node check it before anything is parsed. A sealed
   input is then decrypted with a key from its writer (see `steps/lifecycle/keys.py`).
3. Start: `StepLifecycle.start` presents the evidence for each input (see `steps/lifecycle/input_evidence.py`), and has
   the node record that the work is starting. Only then may the step's code run.
4. Write: `OutputWriter.prepare_result` searches the step's result for copies of input columns that have a class (see
   `steps/lifecycle/column_copies.py`). If it finds any, it requests a second decision (see
   `steps/lifecycle/second_intent.py`). It then removes what the permit withholds.
5. Check: `OutputWriter.check` compares the stored data, including older rows, with the permit, and hashes the data.
6. Record: `OutputWriter.record` has the node sign a record of the checked data.

Each kind of store has its own subclass of `OutputWriter`:

- `StagedOutput` writes to a staging location that readers don't use, and moves the data into place after it is
  recorded. A version is valid as soon as it is recorded. If the process exits before the move, the next reader or
  writer completes it.
- `SavedOutput` and `EngineOutput` can't stage data, so their data is already in place before it is recorded.

Two callers deviate from this sequence. Adoption writes nothing, and calls `StepLifecycle.record_existing_data`. For an
agent's extract, `steps/agent_queries/extracts.py` finds the inputs itself, because they may be in any of several
locations.
"""
