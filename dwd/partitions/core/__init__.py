"""Placement of groups, the steps of a split, load forecasts and the balance planner."""
