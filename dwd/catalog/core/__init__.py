"""The tables, limits and checks of SQL queries."""
