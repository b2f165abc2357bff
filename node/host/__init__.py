"""What the node and the programs beside it need from their machine: a lock, a folder in memory, a proxy."""
