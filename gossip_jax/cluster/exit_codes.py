"""The exit codes that only runs with several processes have."""

PEER_LOST = 3
"""The run stopped because another process failed or was lost."""

LEFT_BEHIND = 4
"""This process was evicted or lost the coordinator. The others may be continuing without it."""
