"""`gossip-jax train --asynchronous`: workers that train at their own speed, on threads or on Ray.

`worker` is one worker's loop, `pool` runs the workers, and `driver` turns their reports into the epochs
that the rest of the runner evaluates, shows and saves.
"""
