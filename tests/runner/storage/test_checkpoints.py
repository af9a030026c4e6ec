"""Checkpoints restore bit-exactly, or raise an error that names the cause."""

import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossip_jax.runner.storage import checkpoint_files
from gossip_jax.runner.storage.checkpoints import Checkpoints, DamagedCheckpointError
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.util.position import Position
from tests.support.races import after_each_look
from tests.support.stored import save

NOTES = {"epoch": 3, "text": "α/τ", "list": [1, 2.5, None], "nested": {"a": True}}


class Pair(NamedTuple):
    first: Any
    second: Any


def state(seed: int = 0, size: int = 300) -> Any:
    """A tree of tuples, named tuples, dicts and lists, with several dtypes and shapes."""
    rng = np.random.default_rng(seed)
    kernel = rng.normal(size=(2, size)).astype(np.float32)
    return Pair(
        {
            "Dense_0": {"kernel": jnp.asarray(kernel), "bias/odd.name": jnp.float32([-0.0, 1e-45])},
            "count": jnp.int32(rng.integers(2**31)),
        },
        (
            jnp.asarray(kernel[:, :5], jnp.bfloat16),
            [Pair(jnp.float32([np.nan, np.inf, -np.inf]), ()), None],
            jnp.asarray(rng.integers(0, 256, (3, 1)), jnp.uint8),
        ),
    )


def require_same(found: Any, expected: Any) -> None:
    assert jax.tree.structure(found) == jax.tree.structure(expected)
    for ours, theirs in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
        assert (ours.dtype, ours.shape) == (theirs.dtype, theirs.shape)
        assert np.asarray(ours).tobytes() == np.asarray(theirs).tobytes()


def restore(checkpoints, epoch, like):
    checkpoint = checkpoints.open(epoch)
    return checkpoint.state(like), checkpoint.notes


@pytest.fixture
def checkpoints(tmp_path) -> Checkpoints:
    return Checkpoints(tmp_path / "a run" / "seed-0")


def test_a_state_is_restored_bit_exactly_with_its_notes(checkpoints):
    save(checkpoints, 3, state(), NOTES)
    found, notes = restore(checkpoints, 3, state(seed=1))
    require_same(found, state())
    assert notes == NOTES


def test_a_row_that_all_workers_share_is_stored_once_and_read_for_each(tmp_path):
    row = np.arange(6, dtype=np.float32).reshape(2, 3)
    arrays = {"shared": np.broadcast_to(row, (100, 2, 3)), "own": np.arange(100, dtype=np.int32)}
    checkpoint_files.write(tmp_path / "1", arrays, b"{}")
    assert (tmp_path / "1/arrays.bin").stat().st_size == row.nbytes + arrays["own"].nbytes
    assert checkpoint_files.read_shapes(tmp_path / "1", ("",)) == {"shared": (100, 2, 3), "own": (100,)}
    require_same(checkpoint_files.read_leaves(tmp_path / "1", ("",)), arrays)
    last_rows = checkpoint_files.read_leaves(tmp_path / "1", ("",), row=99)
    require_same(last_rows, {"shared": row, "own": np.int32(99)})


def test_restoring_needs_only_shapes_and_dtypes(checkpoints):
    save(checkpoints, 3, state(), NOTES)
    require_same(restore(checkpoints, 3, jax.eval_shape(state))[0], state())


def test_a_state_on_several_devices_is_restored(checkpoints):
    mesh = jax.make_mesh((4,), ("workers",))
    sharding = jax.sharding.NamedSharding(mesh, jax.sharding.PartitionSpec("workers"))
    values = np.arange(12, dtype=np.float32).reshape(4, 3)
    save(checkpoints, 1, {"x": jax.device_put(values, sharding)}, {})
    require_same(restore(checkpoints, 1, {"x": values})[0], {"x": values})


def test_the_last_two_are_kept(checkpoints):
    assert checkpoints.epochs() == []
    for epoch in (8, 9, 10, 11):
        save(checkpoints, epoch, state(epoch), {"epoch": epoch})
    assert checkpoints.epochs() == [10, 11]
    for epoch in (10, 11):
        found, notes = restore(checkpoints, epoch, state())
        require_same(found, state(epoch))
        assert notes == {"epoch": epoch}
    checkpoints.delete()
    assert checkpoints.epochs() == []
    assert not checkpoints.path.exists()


def test_a_failed_deletion_is_completed_by_the_next_save(checkpoints, monkeypatch):
    with monkeypatch.context() as patched:
        patched.setattr(os, "rmdir", fail(OSError(39, "Directory not empty")))  # somebody reads there
        for epoch in (1, 2, 3):
            save(checkpoints, epoch, state(epoch), NOTES)
        assert checkpoints.epochs() == [2, 3]
    save(checkpoints, 4, state(4), NOTES)
    assert sorted(path.name for path in checkpoints.path.iterdir()) == ["3", "4"]


def test_an_epoch_that_is_saved_again_is_replaced(checkpoints):
    save(checkpoints, 1, state(1), {"try": 1})
    save(checkpoints, 1, state(2), {"try": 2})
    found, notes = restore(checkpoints, 1, state())
    require_same(found, state(2))
    assert notes == {"try": 2}


def test_saving_an_earlier_epoch_keeps_later_checkpoints(checkpoints):
    save(checkpoints, 8, state(8), {})
    save(checkpoints, 9, state(9), {})
    save(checkpoints, 1, state(1), {})
    assert checkpoints.epochs() == [1, 8, 9]


def files_of(directory: Path) -> list[Path]:
    return sorted(path.relative_to(directory) for path in directory.rglob("*") if path.is_file())


def cut(path: Path) -> None:
    path.write_bytes(path.read_bytes()[: path.stat().st_size // 2])


def flip(share: float) -> Callable[[Path], None]:
    """Flips a bit of the byte at that share of a file."""

    def flip_bit(path: Path) -> None:
        content = bytearray(path.read_bytes())
        content[int(share * len(content))] ^= 0x10
        path.write_bytes(content)

    return flip_bit


DAMAGE = {
    "cut": cut,
    "empty": lambda path: path.write_bytes(b""),
    "deleted": lambda path: path.unlink(),
    "zeroed": lambda path: path.write_bytes(bytes(path.stat().st_size)),
    "first byte": flip(0),
    "a byte": flip(0.3),
    "another byte": flip(0.7),
    "last byte": flip(1 - 1e-9),
}


@pytest.mark.parametrize("damage", DAMAGE.values(), ids=DAMAGE.keys())
def test_damage_to_any_file_is_detected(damage, checkpoints, tmp_path, capfd):
    save(checkpoints, 2, state(2), NOTES)
    save(checkpoints, 3, state(3), NOTES)
    whole, path = tmp_path / "whole", checkpoints.path / "3"
    shutil.copytree(path, whole)
    assert len(files_of(whole)) >= 5  # of the arrays, of their structure, of the checksums
    for file in files_of(whole):
        shutil.rmtree(path)
        shutil.copytree(whole, path)
        damage(path / file)
        with pytest.raises(DamagedCheckpointError, match=r"is (damaged|missing)$") as error:
            restore(checkpoints, 3, state())
        assert f"the checkpoint {path} is damaged: its file " in str(error.value)
    shutil.rmtree(path)
    require_same(restore(checkpoints, 2, state())[0], state(2))
    assert capfd.readouterr() == ("", "")


def test_additional_files_are_ignored(checkpoints):
    """macOS's `tar` adds a file with the attributes of each file."""
    save(checkpoints, 3, state(3), NOTES)
    for file in files_of(checkpoints.path / "3"):
        path = checkpoints.path / "3" / file
        path.with_name(f"._{path.name}").write_bytes(b"attributes")
    require_same(restore(checkpoints, 3, state())[0], state(3))


@pytest.mark.parametrize("dtype", ["bool", "int4", "float8_e4m3fn", "bfloat16", "complex128", "uint64"])
def test_every_dtype_is_restored_in_any_memory_order(dtype, checkpoints):
    values = np.arange(6).reshape(2, 3).astype(jnp.dtype(dtype))
    saved = {"a": values, "b": np.asfortranarray(values), "c": values[1, 1, ...]}
    save(checkpoints, 1, saved, {})
    require_same(restore(checkpoints, 1, saved)[0], saved)
    require_same(checkpoints.open(1).arrays("['b']"), {"['b']": values})


def test_checkpoints_within_an_epoch_are_ordered_by_their_steps(checkpoints):
    for position in (Position(0, 5), Position(1), Position(1, 9), Position(1, 10), Position(1, 100)):
        save(checkpoints, position, state(position.offset), {}, spared=[Position(1)])
    assert sorted(path.name for path in checkpoints.path.iterdir()) == ["1", "1.plus-10", "1.plus-100"]
    assert checkpoints.epochs() == [1]
    require_same(restore(checkpoints, Position(1, 10), state())[0], state(10))


def fail(error: BaseException) -> Callable[..., None]:
    def raise_it(*_: Any, **__: Any) -> None:
        raise error

    return raise_it


def test_an_interrupted_save_is_ignored_and_removed(checkpoints, monkeypatch):
    save(checkpoints, 1, state(1), NOTES)
    with monkeypatch.context() as patched:
        patched.setattr(os, "replace", fail(KeyboardInterrupt()))
        with pytest.raises(KeyboardInterrupt):
            save(checkpoints, 2, state(2), NOTES)
    assert len(list(checkpoints.path.iterdir())) == 2
    assert checkpoints.epochs() == [1]
    require_same(restore(checkpoints, 1, state())[0], state(1))
    save(checkpoints, 2, state(2), NOTES)
    assert sorted(path.name for path in checkpoints.path.iterdir()) == ["1", "2"]
    require_same(restore(checkpoints, 2, state())[0], state(2))


def test_a_failed_save_keeps_earlier_checkpoints(checkpoints, monkeypatch):
    save(checkpoints, 1, state(1), NOTES)
    monkeypatch.setattr(os, "replace", fail(OSError(5, "Input/output error")))
    with pytest.raises(OSError, match=r"the checkpoint .*/2 cannot be written: .*Input/output error"):
        save(checkpoints, 2, state(2), NOTES)
    assert [path.name for path in checkpoints.path.iterdir()] == ["1"]
    require_same(restore(checkpoints, 1, state())[0], state(1))


def other(**changes: Any) -> Any:
    return {"x": np.zeros((2, 3), np.float32), "y": np.int32(0)} | changes


OTHERS = {
    "a leaf more": (other(z=np.zeros(1)), ["structures do not match"]),
    "a leaf less": ({"x": np.zeros((2, 3), np.float32)}, ["structures do not match"]),
    "another name": ({"x": np.zeros((2, 3), np.float32), "w": np.int32(0)}, ["do not match"]),
    "a leaf deeper": (other(y={"y": np.int32(0)}), ["structures do not match"]),
    "another shape": (
        other(x=np.zeros((3, 2), np.float32)),
        ["['x'] is float32[2, 3] there, float32[3, 2] here"],
    ),
    "more workers": (
        other(x=np.zeros((4, 3), np.float32)),
        ["float32[2, 3] there, float32[4, 3] here"],
    ),
    "another type": (
        other(x=jax.ShapeDtypeStruct((2, 3), jnp.bfloat16)),
        ["['x'] is float32[2, 3] there, bfloat16[2, 3] here"],
    ),
}


@pytest.mark.parametrize(("like", "words"), OTHERS.values(), ids=OTHERS.keys())
def test_a_state_of_another_structure_is_refused(like, words, checkpoints, capfd):
    save(checkpoints, 1, other(), NOTES)
    with pytest.raises(ValueError, match="cannot be used") as error:
        restore(checkpoints, 1, like)
    for word in (str(checkpoints.path / "1"), "intact", *words):
        assert word in str(error.value)
    assert capfd.readouterr() == ("", "")


def test_random_keys_and_empty_arrays_are_restored(checkpoints):
    saved = {"key": jax.random.key(3), "empty": jnp.zeros((2, 0)), "x": jnp.ones(2)}
    save(checkpoints, 1, saved, {})
    found, _ = restore(checkpoints, 1, jax.eval_shape(lambda: saved))
    assert found["key"] == saved["key"]
    assert found["empty"].shape == (2, 0)


@pytest.mark.parametrize("has_checksums", [True, False])
def test_a_newer_format_is_refused_and_not_taken_for_damage(has_checksums, checkpoints, monkeypatch):
    with monkeypatch.context() as patched:
        patched.setattr(checkpoint_files, "FORMAT", 99)
        save(checkpoints, 1, other(), NOTES)
    (checkpoints.path / "1/arrays.bin").unlink()
    if not has_checksums:
        (checkpoints.path / "1/xxh128.json").unlink()
    with pytest.raises(ValueError, match=r"has format 99.*upgrade"):
        checkpoints.open(1)


def test_a_changed_format_number_is_damage(checkpoints):
    save(checkpoints, 1, other(), NOTES)
    (checkpoints.path / "1/format.json").write_text('{"format": 99}')
    with pytest.raises(DamagedCheckpointError, match=r"format\.json is damaged"):
        checkpoints.open(1)


def test_a_full_disk_gives_a_one_line_error_and_keeps_earlier_checkpoints(small_disk, capfd):
    checkpoints, large = Checkpoints(small_disk / "c"), 100_000  # that is 0.8 MB
    save(checkpoints, 1, state(1, large), NOTES)
    (small_disk / "ballast").write_bytes(bytes(shutil.disk_usage(small_disk).free - 400_000))
    with pytest.raises(
        OSError, match=r"the checkpoint .*/2 cannot be written: .* kB are free"
    ) as error:
        save(checkpoints, 2, state(2, large), NOTES)
    assert "\n" not in str(error.value)
    assert capfd.readouterr() == ("", "")
    assert [path.name for path in checkpoints.path.iterdir()] == ["1"]
    require_same(restore(checkpoints, 1, state(0, large))[0], state(1, large))
    (small_disk / "ballast").unlink()
    save(checkpoints, 2, state(2, large), NOTES)
    require_same(restore(checkpoints, 2, state(0, large))[0], state(2, large))


def test_a_disk_that_fills_up_during_a_save_keeps_earlier_checkpoints(small_disk, monkeypatch):
    """As when another process writes."""
    before = shutil.disk_usage(small_disk)
    checkpoints, large = Checkpoints(small_disk / "c"), 100_000
    save(checkpoints, 1, state(1, large), NOTES)
    (small_disk / "ballast").write_bytes(bytes(shutil.disk_usage(small_disk).free - 400_000))
    monkeypatch.setattr(shutil, "disk_usage", lambda path: before)
    with pytest.raises(OSError, match=r"the checkpoint .*/2 cannot be written: .*No space left"):
        save(checkpoints, 2, state(2, large), NOTES)
    assert checkpoints.epochs() == [1]
    require_same(restore(checkpoints, 1, state(0, large))[0], state(1, large))


@pytest.mark.parametrize("then", ["saved again", "pruned", "moved"])
@pytest.mark.parametrize("is_in_place", [False, True])
def test_a_kill_while_a_checkpoint_is_replaced_loses_and_leaves_nothing(
    is_in_place, then, checkpoints, monkeypatch, tmp_path
):
    def killed(source, target):
        if is_in_place:
            os.rename(source, target)
        raise SystemExit

    save(checkpoints, 1, state(0), NOTES)
    with monkeypatch.context() as patched:
        patched.setattr(os, "replace", killed)
        with pytest.raises(SystemExit):
            save(checkpoints, 1, state(1), NOTES)
    assert (checkpoints.epochs(), checkpoints.parts(1)) == ([1], [""])
    assert checkpoints.open(1).is_whole
    require_same(checkpoints.open(1).state(state()), state(int(is_in_place)))
    if then == "moved":
        checkpoints.move("1", tmp_path)
        require_same(Checkpoints(tmp_path).open(1).state(state()), state(int(is_in_place)))
    later = {"saved again": [1], "pruned": [2, 3], "moved": [2]}[then]
    for epoch in later:
        save(checkpoints, epoch, state(), NOTES)
    assert sorted(os.listdir(checkpoints.path)) == [*map(str, later)]


def test_a_checkpoint_is_set_aside_from_another_disk_or_stays_if_there_is_no_room(small_disk, tmp_path):
    (tmp_path / "large").mkdir()
    (small_disk / "checkpoints").symlink_to(tmp_path / "large")
    run = RunDirectory(small_disk)
    save(run.checkpoints, 1, state(), NOTES)
    save(run.checkpoints, 2, state(size=10**6), NOTES)
    with pytest.raises(OSError, match=r"cannot be set aside .*No space left"):
        run.set_aside([run.checkpoints.path / "2"])
    assert os.listdir(small_disk) == ["checkpoints"]
    run.set_aside([run.checkpoints.path / "1"])
    assert os.listdir(tmp_path / "large") == ["2"]
    require_same(RunDirectory(small_disk / "set-aside-1").checkpoints.open(1).state(state()), state())


@pytest.mark.parametrize("call", range(1, 5))
@pytest.mark.parametrize("change", [os.mkdir, os.rmdir])
def test_another_process_may_make_or_delete_the_directory_at_any_moment(change, call, tmp_path):
    checkpoints = Checkpoints(tmp_path / "run")
    for method, expected in (checkpoints.positions, []), (checkpoints.delete, None):
        shutil.rmtree(checkpoints.path, ignore_errors=True)
        if change is os.rmdir:
            checkpoints.path.mkdir()
        with after_each_look(checkpoints.path, {call: change}):
            assert method() == expected


def test_a_link_to_a_missing_directory_is_not_taken_for_a_new_run(tmp_path):
    (tmp_path / "run").symlink_to(tmp_path / "unmounted")
    with pytest.raises(OSError, match=r"cannot be read: .*No such file"):
        Checkpoints(tmp_path / "run").positions()
