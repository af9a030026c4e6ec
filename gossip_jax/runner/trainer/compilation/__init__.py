"""Chooses how steps are launched, compiles them, and checks that they fit in memory."""
