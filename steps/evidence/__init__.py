"""The evidence of a step: its measured code and packages, and the devices that sign for its machine."""
