"""Run or adopt work: `comity exec`, `launch`, `adopt`, `preview` and `dev`."""
