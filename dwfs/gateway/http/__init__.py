"""The HTTP server that the REST and S3 interfaces share."""
