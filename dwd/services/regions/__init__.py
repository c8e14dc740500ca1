"""Geo-replication services: sharing one namespace with clusters in other regions."""
