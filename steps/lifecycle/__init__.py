"""The one course of a governed step, for Dagster's gate, `comity.step`, `comity exec`, adoption and agents' extracts.

1. Ask: `asking.decided` submits the intent, and waits for the decision.
2. Verify: `StepLifecycle.read_input` hashes an input, and has the node check it before anything is parsed. A sealed input is
   then opened, with a key from its writer (`keys`).
3. Start: `StepLifecycle.start` has the node record that the work begins. Only then may the caller's code run.
4. Hand over: `OutputWriter.prepare_result` compares a result with the loaded inputs (`column_copies`), asks again if it has
   copies of classed columns (`second_intent`), and takes out what the permit withholds.
5. Check: `OutputWriter.check` compares what the store holds with the permit, older rows included, and hashes it.
6. Record: `OutputWriter.record` has the node sign a record of the checked data.

Each kind of store implements `OutputWriter`. `StagedOutput` writes where no reader looks, and promotes after the record. A
version counts from its record on: if a process ends after it, the next reader or writer puts the version in place.
`SavedOutput` and `EngineOutput` cannot stage, so their data are in place before the record.

Adoption makes nothing, and calls `StepLifecycle.record_existing_data`. An agent's inputs may be in several places, so `extracts`
searches them itself.
"""
