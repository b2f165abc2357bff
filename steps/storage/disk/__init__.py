"""Files and folders of this machine: names, rights, locks, and how a file is replaced at once. Knows no tables."""
