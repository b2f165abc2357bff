"""The one course of a governed step, for Dagster's gate, `comity.step`, `comity exec`, adoption and agents' extracts.

1. Ask: `asking.decided` submits the intent, and waits for the decision.
2. Verify: `Course.read` hashes an input, and has the node check it before anything is parsed. A sealed input is
   then opened, with a key from its writer (`keys`).
3. Start: `Course.start` has the node record that the work begins. Only then may the caller's code run.
4. Hand over: `Output.hand_over` compares a result with the loaded inputs (`column_copies`), asks again if it has
   copies of classed columns (`second_intent`), and takes out what the permit withholds.
5. Check: `Output.check` compares what the store holds with the permit, older rows included, and hashes it.
6. Record: `Output.record` has the node sign a record of the checked data.

Each kind of store implements `Output`. `StagedOutput` writes where no reader looks, and promotes after the record. A
version counts from its record on: if a process ends after it, the next reader or writer puts the version in place.
`SavedOutput` and `EngineOutput` cannot stage, so their data are in place before the record.

Adoption makes nothing, and calls `Course.record_kept`. An agent's inputs may be in several places, so `extracts`
searches them itself.
"""
