"""`comity.step`: governs the work of a script, a notebook, or a task of any orchestrator."""
