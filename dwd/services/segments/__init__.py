"""Erasure-coded segment reads, writes and rebuilds across bricks."""
