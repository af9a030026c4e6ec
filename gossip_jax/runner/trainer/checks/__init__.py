"""Refuses a task that is wrong, or that has changed since its run began."""
