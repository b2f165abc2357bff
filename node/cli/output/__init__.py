"""The parts that all commands share: options, the chosen home and coalition, tables, lists, progress and errors."""
