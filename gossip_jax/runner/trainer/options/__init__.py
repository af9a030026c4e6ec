"""Wraps the steps, or changes the state between them, for behaviour that a setting turns on."""
