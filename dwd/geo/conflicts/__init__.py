"""Lists and resolves conflicts between regions."""
