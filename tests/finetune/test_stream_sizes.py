"""Workers that have the same text divide it among themselves."""

import numpy as np
import pytest

from gossip_jax.finetune.data import stream_sizes
from gossip_jax.finetune.data.splits import TokenStream

TEXTS = {
    name: stream_sizes.WorkerText(name, size) for name, size in zip("abc", (101, 37, 60), strict=True)
}


@pytest.mark.parametrize(
    ("sizes", "expected"),
    [
        ([1], 1),
        ([16], 6),
        ([150], 60),
        ([10**6], 1000),
        ([400, 200], 300),
        ([4000, 40], 100),
        ([400, 0], 300),
    ],
)
def test_the_default_is_three_passes_over_the_longest_text_and_at_most_ten_over_any(sizes, expected):
    texts = [stream_sizes.WorkerText(str(size), size) for size in sizes]
    assert stream_sizes.default_steps(texts, batch_size=8, most=1000) == expected


@pytest.mark.parametrize("names", ["ab", "aaaab", "aba", "aabbcc", "aaa"])
def test_one_pass_reads_every_sequence_of_every_text_and_no_step_is_spare(names):
    texts = [TEXTS[name] for name in names]

    def is_covered(text, steps):
        stream = TokenStream(
            np.ravel, text.sequences, texts=stream_sizes.decode(stream_sizes.encode(texts))
        )
        own = [worker for worker, one in enumerate(texts) if one == text]
        read = [stream.batches(worker, len(texts), 1, steps, 3, 0) for worker in own]
        return len(np.unique(read)) == text.sequences

    steps = stream_sizes.steps_for(1, texts, 3 * len(texts))
    assert all(is_covered(text, steps) for text in texts)
    assert not all(is_covered(text, steps - 1) for text in texts)


@pytest.mark.parametrize(
    ("names", "starts"), [("aaa", [0, 4, 8]), ("abc", [0, 4, 8]), ("aabb", [0, 6, 3, 9])]
)
def test_no_two_workers_start_at_the_same_place(names, starts):
    texts = [TEXTS[name] for name in names]
    assert [stream_sizes.start(texts, worker, 12) for worker in range(len(texts))] == starts


def test_a_smaller_share_makes_fewer_passes():
    assert stream_sizes.passes_over(TEXTS["c"], [TEXTS["a"], TEXTS["c"]], 30, 4, (4, 1)) == 0.25
