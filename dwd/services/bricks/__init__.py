"""Brick management: the set of open bricks, brick I/O, health tracking and ejection."""
