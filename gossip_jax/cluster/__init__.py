"""Elastic training: several processes train one run, and continue when one of them is lost.

Each process is a *supervisor* (`supervisor.py`) with a child, the *trainer* (`runtime.py`). The
trainers form one `jax.distributed` system and see each other as a `ProcessGroup` (`process_group.py`).
The supervisors are connected to one *coordinator* (`coordinator.py`), which tracks membership and runs
the barriers. When a process is lost or joins, all trainers are killed, and a new *generation* of them
resumes from snapshots in the supervisors' memory. `messages.py` lists what the three send each other.
"""
