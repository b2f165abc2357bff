"""What a step knows of itself: its measured code and packages, and the devices that sign for its machine."""
