"""The one course of a governed step. Dagster's gate, `comity.step`, `comity exec`, adoption and extracts all take it.

1. Ask: `asking.decided` submits the intent, and waits for the decision.
2. Verify: `Course.read` hashes an input, and has the node check it before anything is parsed.
3. Start: `Course.start` has the node record that the work begins. Only then may the caller's code run.
4. Restrict: `Course.prepare` takes out of a table what its permit withholds.
5. Stage: `Course.stage` writes the table where no reader looks, and `Course.verify` reads it back and checks it.
6. Record and promote: `Course.record` has the node sign the version, and then puts the version in place.

A version counts from its record on. If a process ends before the record, the version before stays. If it ends after the
record, the next reader or writer puts the staged version in place.

A store that cannot stage skips step 5. Its caller stores the restricted table, checks what the store holds, and calls
`Course.record_kept`.
"""
