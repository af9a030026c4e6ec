"""One host's program of the entrants that use PyTorch. It does not import JAX.

Like `gossip-jax train`, it validates on every host, and tests once. It writes no checkpoint. Both
libraries are told that the replicas start equal, which saves them a broadcast.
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

import numpy as np
import safetensors.torch
import torch
from torch.nn import functional

from experiments.links.namespaces import address
from experiments.race.data import (
    ADAM_BETAS,
    BLOCKS,
    FILE,
    HEADS,
    LOOP,
    MLP_LAYERS,
    MODEL,
    MOMENTUM,
    SCORES,
    WEIGHT_DECAY,
    WORKERS,
    Data,
    Examples,
)

_GROUP_PORT, _LIGHTHOUSE_PORT = 29_400, 29_401
_PATIENCE = datetime.timedelta(minutes=10)


def main() -> None:
    """Trains with DDP, or with DiLoCo if a period is given. Host 0 saves the model."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--host", type=int, required=True)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--batch-size", type=int, required=True)
    parser.add_argument("--learning-rate", type=float, required=True)
    parser.add_argument("--eval-every", type=int, required=True)
    parser.add_argument("--period", type=int)
    parser.add_argument("--outer-momentum", type=float)
    parser.add_argument("--fragments", type=int, default=1)
    parser.add_argument("--overlap", type=int, default=0)
    parser.add_argument("--seed", type=int, default=0)
    flags = parser.parse_args()
    torch.set_num_threads(1)  # as under torchrun
    torch.set_flush_denormal(True)  # as XLA does
    data = Data.load(Path(FILE))
    model = _Transformer(data) if data.is_text else _MLP(data)
    optimizer = model.optimizer(flags.learning_rate)
    with _diloco(model, optimizer, flags) if flags.period else _ddp(model, flags.host) as forward:
        batches = data.batches(
            flags.host, WORKERS, 1, flags.steps, flags.batch_size // WORKERS, flags.seed
        )
        began, validating = time.monotonic(), 0.0
        for step, (inputs, labels) in enumerate(zip(*map(torch.from_numpy, batches), strict=True), 1):
            optimizer.zero_grad()
            _loss(forward(inputs), labels).backward()
            optimizer.step()
            if step % flags.eval_every == 0 or step == flags.steps:
                paused = time.monotonic()
                with open(SCORES, "a", encoding="utf-8") as log:
                    print(step, _score(model, data.validation), file=log)
                validating += time.monotonic() - paused
        Path(LOOP).write_text(json.dumps([began, time.monotonic(), validating]), encoding="utf-8")
    print(f"test {_score(model, data.test):.4f}")
    if flags.host == 0:
        safetensors.torch.save_file(model.state_dict(), MODEL)


class _MLP(torch.nn.Module):
    def __init__(self, data: Data):
        super().__init__()
        self.mean, self.std, self.params = data.mean, data.std, _parameters(data)

    def forward(self, pixels: Any) -> Any:
        x = (pixels.float() - self.mean) / self.std
        for layer in range(MLP_LAYERS):
            kernel, bias = self.params[f"kernel{layer}"], self.params[f"bias{layer}"]
            x = torch.addmm(bias, x.relu() if layer else x, kernel)
        return x

    def optimizer(self, learning_rate: float) -> Any:
        return _sgd(self, learning_rate, MOMENTUM)


class _Transformer(torch.nn.Module):
    def __init__(self, data: Data):
        super().__init__()
        self.params = _parameters(data)

    def forward(self, text: Any) -> Any:
        def norm(x: Any) -> Any:
            return functional.layer_norm(x, x.shape[-1:])

        params = self.params
        x = functional.embedding(text.long(), params["embedding"]) + params["positions"]
        for block in range(BLOCKS):
            heads = (norm(x) @ params[f"qkv{block}"]).unflatten(-1, (3, HEADS, -1))
            mixed = functional.scaled_dot_product_attention(
                *heads.permute(2, 0, 3, 1, 4), is_causal=True
            )
            x = x + mixed.transpose(1, 2).flatten(2) @ params[f"out{block}"]
            x = x + (norm(x) @ params[f"up{block}"]).relu() @ params[f"down{block}"]
        return norm(x) @ params["head"]

    def optimizer(self, learning_rate: float) -> Any:
        parameters = self.parameters()
        return torch.optim.AdamW(
            parameters, learning_rate, ADAM_BETAS, weight_decay=WEIGHT_DECAY, fused=True
        )


def _parameters(data: Data) -> Any:
    return torch.nn.ParameterDict([(name, torch.from_numpy(one)) for name, one in data.params.items()])


def _sgd(model: Any, learning_rate: float, momentum: float) -> Any:
    return torch.optim.SGD(model.parameters(), learning_rate, momentum, nesterov=True, fused=True)


def _loss(logits: Any, labels: Any) -> Any:
    return functional.cross_entropy(logits.flatten(0, -2), labels.flatten().long())


def _score(model: Any, examples: Examples) -> float:
    """Returns the loss on text, and the accuracy on images."""
    inputs, labels = map(torch.from_numpy, examples)
    with torch.no_grad():
        logits = model(inputs)
    return float(
        _loss(logits, labels) if labels.ndim == 2 else (logits.argmax(-1) == labels).float().mean()
    )


@contextlib.contextmanager
def _ddp(model: Any, host: int) -> Iterator[Any]:
    rendezvous = f"tcp://{address(0)}:{_GROUP_PORT}"
    torch.distributed.init_process_group("gloo", rendezvous, _PATIENCE, WORKERS, host)
    yield torch.nn.parallel.DistributedDataParallel(
        model, gradient_as_bucket_view=True, init_sync=False
    )
    torch.distributed.destroy_process_group()


@contextlib.contextmanager
def _diloco(model: Any, optimizer: Any, flags: argparse.Namespace) -> Iterator[Any]:
    os.environ.setdefault("RUST_LOG", "warn")
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    host = flags.host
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
        fragments: list[Any] = [
            torch.nn.ParameterList(model.params[name] for name in names.tolist())
            for names in np.array_split([*model.params], flags.fragments)
        ]
        # The learning rate is the default of our DiLoCo, and of the paper.
        outer = [_sgd(fragment, 0.7, flags.outer_momentum) for fragment in fragments]
        with DiLoCo(
            manager,
            fragments,
            optimizer,
            outer,
            flags.period,
            pin_memory=False,
            use_bucketization=True,
            fragment_sync_delay=flags.overlap,
        ):
            yield model


if __name__ == "__main__":
    main()
