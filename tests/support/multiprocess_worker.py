"""One process of the multi-process run in `test_backends_agree.py`, with one CPU device.

Run as `python -m tests.support.multiprocess_worker PROCESS PROCESSES PORT OUT`. It writes to OUT its
worker's parameters after a run with each kind of protocol, and the messages received over routes.
"""

import sys

import jax
import numpy as np


def main(process: int, processes: int, port: int, out: str) -> None:
    jax.config.update("jax_num_cpu_devices", 1)
    jax.config.update("jax_cpu_collectives_implementation", "gloo")
    jax.distributed.initialize(f"localhost:{port}", processes, process)

    import gossip_jax as gj
    from tests.support import cases, toy

    placement, draw = gj.place(processes, "shard_map"), gj.uniform_peers(processes, p=0.5)
    replicas = {case.name: toy.run(case, placement, draw).params for case in cases.ONE_OF_EACH_KIND}
    own = placement.scatter(np.arange(4.0 * processes, dtype=np.float32).reshape(processes, 4))
    for name, round in cases.one_way_rounds(processes).items():
        moved = cases.communicate(gj.dpsgd(), placement)(own, own, placement.share(round))
        replicas[f"routes/{name}"] = {"": moved}
    np.savez(
        out,
        **{
            f"{case}/{name}": leaf.addressable_data(0)
            for case, params in replicas.items()
            for name, leaf in params.items()
        },
    )


if __name__ == "__main__":
    first, count, at, path = sys.argv[1:]
    main(int(first), int(count), int(at), path)
