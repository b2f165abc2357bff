"""The one course of a governed step, for Dagster's gate, `comity.step`, `comity exec`, adoption and agents' extracts.

1. Ask: `asking.decided` submits the intent, and waits for the decision.
2. Verify: `Course.read` hashes an input, and has the node check it before anything is parsed. A sealed input is
   then opened, with a key from its writer (`keys`).
3. Start: `Course.start` has the node record that the work begins. Only then may the caller's code run.
4. Restrict: `Course.prepare` takes out of a table what its permit withholds.
5. Stage: `Course.stage` writes the table where no reader looks, and `Course.read_back` checks what lies there.
6. Record and promote: `Course.commit` has the node sign the version, and then puts the version in place.

`Course.write` does 4 to 6 at once. A version counts from its record on. If a process ends before the record, the
version before stays. If it ends after it, the next reader or writer puts the version in place (`Course.settle`).

A store that cannot stage skips 5: its caller stores the table, checks what the store holds, and calls `record_kept`.
So does adoption, which makes nothing. An agent's inputs may be in several places, so `extracts` searches them itself.
"""
