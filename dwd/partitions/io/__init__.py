"""The processes of groups, and the connections to them."""
