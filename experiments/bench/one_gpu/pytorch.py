"""The workers' local steps in PyTorch: `pytorch WORKLOAD eager|graph|compiled [FOLDER]`.

graph replays one CUDA graph, in which each worker has a stream. compiled is that graph of
`torch.compile`d models. Nothing is exchanged, augmented or saved, and every step gets the same batch.
`pytorch llama FOLDER` writes the random model that lora reads from FOLDER. JAX is not imported.
"""

# pyright: reportMissingImports=false, reportPrivateImportUsage=false

import importlib
import itertools
import sys
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from experiments.bench.finetune_worker import LORA
from experiments.bench.one_gpu import workloads
from experiments.bench.one_gpu.workloads import CONTEXT, HEAD, LAYERS, VOCABULARY, WIDTH


class _Residual(nn.Module):
    def __init__(self, channels: int, features: int):
        super().__init__()
        stride = features // channels
        self.norm = nn.Sequential(nn.BatchNorm2d(channels), nn.ReLU())
        self.shortcut = nn.Conv2d(channels, features, 1, stride, bias=False) if stride > 1 else None
        self.path = nn.Sequential(
            nn.Conv2d(channels, features, 3, stride, 1, bias=False),
            nn.BatchNorm2d(features),
            nn.ReLU(),
            nn.Conv2d(features, features, 3, 1, 1, bias=False),
        )

    def forward(self, x: Tensor) -> Tensor:
        normed = self.norm(x)
        return self.path(normed) + (x if self.shortcut is None else self.shortcut(normed))


class _Classifier(nn.Sequential):
    def forward(self, images: Tensor, labels: Tensor) -> Tensor:  # pyright: ignore
        return functional.cross_entropy(super().forward(images), labels)


class _Gpt(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        shapes = [(3 * WIDTH, WIDTH), (WIDTH, WIDTH), (4 * WIDTH, WIDTH), (WIDTH, 4 * WIDTH)] * LAYERS
        shapes = [(VOCABULARY, WIDTH), (CONTEXT, WIDTH), *shapes]
        self.weights = nn.ParameterList(0.02 * torch.randn(shape) for shape in shapes)

    def forward(self, tokens: Tensor, labels: Tensor) -> Tensor:
        embedding, positions, *blocks = (one.bfloat16() for one in self.weights)
        x = functional.embedding(tokens, embedding) + positions
        for first in range(0, len(blocks), 4):
            attention_in, attention_out, up, down = blocks[first : first + 4]
            heads = (_normed(x) @ attention_in.T).unflatten(2, (-1, HEAD)).transpose(1, 2)
            attended = functional.scaled_dot_product_attention(*heads.chunk(3, 1), is_causal=True)
            x = x + attended.transpose(1, 2).flatten(2) @ attention_out.T
            x = x + functional.gelu(_normed(x) @ up.T, approximate="tanh") @ down.T
        logits = (_normed(x) @ embedding.T).float()
        return functional.cross_entropy(logits.flatten(0, 1), labels.flatten())


class _Lora(nn.Module):
    def __init__(self, folder: str):
        super().__init__()
        peft, transformers = map(importlib.import_module, ("peft", "transformers"))
        base = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.bfloat16).cuda()
        self.model = peft.get_peft_model(base, peft.LoraConfig(**LORA))

    def forward(self, tokens: Tensor, labels: Tensor) -> Tensor:
        with torch.autocast("cuda", torch.bfloat16):  # as the Trainer of transformers does
            return self.model(input_ids=tokens, labels=labels, use_cache=False).loss


def _normed(x: Tensor) -> Tensor:
    return functional.layer_norm(x, (WIDTH,))


def _model(name: str, folder: str) -> nn.Module:
    if name == "mlp":
        hidden = ((nn.Linear(size, 1024), nn.ReLU(), nn.Dropout(0.5)) for size in (784, 1024, 1024))
        return _Classifier(nn.Dropout(0.2), *itertools.chain(*hidden), nn.Linear(1024, 10))
    if name == "resnet":
        widths = itertools.pairwise((64, 64, 64, 128, 128, 256, 256, 512, 512))
        first, blocks = nn.Conv2d(3, 64, 3, 1, 1, bias=False), itertools.starmap(_Residual, widths)
        model: Any = _Classifier(first, *blocks, nn.AvgPool2d(4), nn.Flatten(), nn.Linear(512, 10))
        return model.to(memory_format=torch.channels_last)
    return _Gpt() if name == "gpt" else _Lora(folder)


def _batch(name: str, size: int) -> tuple[Tensor, Tensor]:
    if name == "mlp":
        return torch.randn(size, 784), torch.randint(10, (size,))
    if name == "resnet":
        return torch.randn(size, 32, 32, 3).permute(0, 3, 1, 2), torch.randint(10, (size,))
    return torch.randint(VOCABULARY, (size, CONTEXT)), torch.randint(VOCABULARY, (size, CONTEXT))


def _as_graph(functions: list[Callable[[], object]]) -> Callable[[], object]:
    """Returns the replay of a CUDA graph in which the functions run side by side."""
    streams, graph = [torch.cuda.Stream() for _ in functions], torch.cuda.CUDAGraph()

    def run() -> None:
        for stream, function in zip(streams, functions, strict=True):
            stream.wait_stream(torch.cuda.current_stream())
            with torch.cuda.stream(stream):
                function()
        for stream in streams:
            torch.cuda.current_stream().wait_stream(stream)

    for _ in range(3):  # tuning and compiling cannot be captured
        run()
    with torch.cuda.graph(graph):
        run()
    return graph.replay


def main(name: str, mode: str, folder: str = "") -> None:
    """Serves the requests."""
    torch.set_default_device("cuda")
    torch.set_float32_matmul_precision("high")  # TF32, which is JAX's default
    torch.backends.cudnn.benchmark = True
    sizes = workloads.WORKLOADS[name]
    batch, scored = _batch(name, sizes.batch), _batch(name, sizes.eval_batch)
    models: list[Any] = [_model(name, folder).train() for _ in range(sizes.workers)]
    models = [*map(torch.compile, models)] if mode == "compiled" else models

    def step_of(model: nn.Module) -> Callable[[], object]:
        trained = [one for one in model.parameters() if one.requires_grad]
        if name in ("mlp", "resnet"):
            optimizer = torch.optim.SGD(trained, 1e-3, 0.9, nesterov=True, fused=True)
        else:
            optimizer = torch.optim.AdamW(trained, 3e-4, fused=True, capturable=mode != "eager")

        def step() -> None:
            optimizer.zero_grad()
            model(*batch).backward()
            optimizer.step()

        return step

    def score() -> None:
        with torch.no_grad():
            models[0](*scored)

    def repeat(functions: list[Callable[[], object]], count: int, trains: bool) -> Callable[[], None]:
        models[0].train(trains)
        functions = functions if mode == "eager" else [_as_graph(functions)]

        def run() -> None:
            models[0].train(trains)
            for function in functions * count:
                function()
            torch.cuda.synchronize()

        return run

    train = repeat([*map(step_of, models)], sizes.steps, trains=True)
    workloads.serve(sizes, train, repeat([score], sizes.scored_batches, trains=False))


def write_llama(folder: str) -> None:
    """Writes a model with random weights and the sizes of Llama 3.2 1B."""
    transformers = importlib.import_module("transformers")
    config = transformers.LlamaConfig(
        vocab_size=128_256,
        hidden_size=2048,
        intermediate_size=8192,
        num_hidden_layers=16,
        num_attention_heads=32,
        num_key_value_heads=8,
        tie_word_embeddings=True,
    )
    with torch.device("cuda"):
        transformers.LlamaForCausalLM(config).bfloat16().save_pretrained(folder)


if __name__ == "__main__":
    write_llama(sys.argv[2]) if sys.argv[1] == "llama" else main(*sys.argv[1:])
