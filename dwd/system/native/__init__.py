"""The C extension that moves file data without the GIL. See docs/internals/native-data-path.md."""
