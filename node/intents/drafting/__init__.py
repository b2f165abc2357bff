"""From a step to the draft of an intent for each coalition that decides on it. Nothing is filed yet."""
