"""The S3 interface."""
