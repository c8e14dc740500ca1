"""The Kubernetes CSI driver (ADR 72)."""
