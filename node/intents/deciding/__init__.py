"""Files intents, and joins the decisions of their coalitions into one answer. Explains a step without asking."""
