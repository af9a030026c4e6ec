"""Knows the processes, their devices and their memory."""
