"""Commands that run or adopt work: `exec`, `adopt`, `launch`, `preview` and `dev`."""
