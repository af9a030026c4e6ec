"""One host's program of the entrants that use PyTorch. It does not import JAX.

Like `gossip-jax train`, it validates ten times and tests once. It writes no checkpoint. Both libraries
are told that the replicas start equal, which saves them a broadcast.
"""

# pyright: reportMissingImports=false, reportPrivateImportUsage=false

import argparse
import contextlib
import datetime
import json
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import safetensors.torch
import torch

from experiments.links.namespaces import address
from experiments.race.data import BATCH, FILE, LAYERS, LOOP, MODEL, MOMENTUM, WORKERS, Data, Examples

_GROUP_PORT, _LIGHTHOUSE_PORT = 29_400, 29_401
_PATIENCE = datetime.timedelta(minutes=10)


def main() -> None:
    """Trains with DDP, or with DiLoCo if a period is given. Host 0 saves the model."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--host", type=int, required=True)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--learning-rate", type=float, required=True)
    parser.add_argument("--period", type=int)
    parser.add_argument("--overlap", type=int, default=0)
    parser.add_argument("--seed", type=int, default=0)
    flags = parser.parse_args()
    torch.set_num_threads(1)  # as under torchrun
    torch.set_flush_denormal(True)  # as XLA does
    data = Data.load(Path(FILE))
    model = _MLP(data)
    optimizer = _sgd(model, flags.learning_rate)
    with (
        _diloco(model, optimizer, flags.host, flags.period, flags.overlap)
        if flags.period
        else _ddp(model, flags.host)
    ) as forward:
        batches = data.batches(flags.host, WORKERS, 1, flags.steps, BATCH, flags.seed)
        began, validating = time.monotonic(), 0.0
        for step, (pixels, labels) in enumerate(zip(*map(torch.from_numpy, batches), strict=True), 1):
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(forward(pixels), labels.long()).backward()
            optimizer.step()
            if step % max(flags.steps // 10, 1) == 0:
                paused = time.monotonic()
                _show(f"step {step}/{flags.steps}, validation", model, data.validation, flags.host)
                validating += time.monotonic() - paused
        Path(LOOP).write_text(json.dumps([began, time.monotonic(), validating]), encoding="utf-8")
    _show("test", model, data.test, flags.host)
    if flags.host == 0:
        safetensors.torch.save_file(model.state_dict(), MODEL)


class _MLP(torch.nn.Module):
    def __init__(self, data: Data):
        super().__init__()
        self.mean, self.std = data.mean, data.std
        self.params = torch.nn.ParameterDict({k: torch.from_numpy(v) for k, v in data.params.items()})

    def forward(self, pixels: Any) -> Any:
        x = (pixels.float() - self.mean) / self.std
        for layer in range(LAYERS):
            kernel, bias = self.params[f"kernel{layer}"], self.params[f"bias{layer}"]
            x = torch.addmm(bias, x.relu() if layer else x, kernel)
        return x


def _sgd(model: _MLP, learning_rate: float) -> Any:
    return torch.optim.SGD(model.parameters(), learning_rate, MOMENTUM, nesterov=True, fused=True)


def _show(name: str, model: _MLP, examples: Examples, host: int) -> None:
    with torch.no_grad():
        predicted = model(torch.from_numpy(examples.pixels)).argmax(dim=-1).numpy()
    if host == 0:
        print(f"{name} {(predicted == examples.labels).mean():.4f}")


@contextlib.contextmanager
def _ddp(model: _MLP, host: int) -> Iterator[Any]:
    rendezvous = f"tcp://{address(0)}:{_GROUP_PORT}"
    torch.distributed.init_process_group("gloo", rendezvous, _PATIENCE, WORKERS, host)
    yield torch.nn.parallel.DistributedDataParallel(
        model, gradient_as_bucket_view=True, init_sync=False
    )
    torch.distributed.destroy_process_group()


@contextlib.contextmanager
def _diloco(model: _MLP, optimizer: Any, host: int, period: int, overlap: int) -> Iterator[Any]:
    os.environ.setdefault("RUST_LOG", "warn")
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    with contextlib.ExitStack() as servers:
        if host == 0:
            servers.callback(LighthouseServer(f"{address(0)}:{_LIGHTHOUSE_PORT}", WORKERS).shutdown)
        store = torch.distributed.TCPStore(address(host), _GROUP_PORT, is_master=True)
        manager = Manager(
            ProcessGroupGloo(_PATIENCE),
            load_state_dict=None,
            state_dict=None,
            min_replica_size=WORKERS,
            use_async_quorum=False,
            timeout=_PATIENCE,
            quorum_timeout=_PATIENCE,
            rank=0,
            world_size=1,
            store_addr=store.host,
            store_port=store.port,
            lighthouse_addr=f"http://{address(0)}:{_LIGHTHOUSE_PORT}",
            replica_id=f"host{host}",
            hostname=address(host),
            init_sync=False,
        )
        servers.callback(manager.shutdown)
        outer = _sgd(model, learning_rate=0.7)  # the defaults of our DiLoCo, and of the paper
        with DiLoCo(
            manager,
            [model],
            optimizer,
            outer,
            period,
            pin_memory=False,
            use_bucketization=True,
            fragment_sync_delay=overlap,
        ):
            yield model


if __name__ == "__main__":
    main()
