"""The file browser and the conflict page, which use the REST interface."""
