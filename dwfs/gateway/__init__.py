"""The gateway: REST and S3 access to a volume, over the mount's engine without FUSE."""
