import numpy as np
import pytest

from gossip_jax.finetune.data.splits import TokenStream, shuffle


def numbers(size):
    """A stream whose sequences are their own numbers."""
    return TokenStream(lambda indices: indices, size)


@pytest.mark.parametrize("size", [1, 2, 3, 16, 17, 1000])
def test_every_pass_of_a_worker_has_each_sequence_once(size):
    passes = numbers(size).batches(1, 3, first_step=1, num_steps=3, batch_size=size, seed=5)
    np.testing.assert_array_equal(np.sort(passes), np.tile(np.arange(size), (3, 1)))


def test_workers_with_one_text_cover_it_together_without_overlap():
    drawn = [numbers(120).batches(worker, 4, 1, 10, 3, seed=0) for worker in range(4)]
    assert sorted(np.ravel(drawn)) == list(range(120))


def test_batches_do_not_depend_on_where_a_run_resumes():
    whole = numbers(50).batches(1, 2, 1, 40, 4, seed=3)
    np.testing.assert_array_equal(numbers(50).batches(1, 2, 12, 29, 4, seed=3), whole[11:])


def test_orders_differ_between_seeds_and_passes_and_look_random():
    indices = np.arange(1000)
    orders = [shuffle(indices, 1000, seed, np.full(1000, n)) for seed in (0, 1) for n in (0, 1)]
    assert np.abs(np.corrcoef([indices, *orders]) - np.eye(5)).max() < 0.12


def test_a_text_shorter_than_one_batch_is_refused():
    with pytest.raises(ValueError, match="shorter than one batch"):
        numbers(3).batches(0, 1, 1, 1, 4, seed=0)
