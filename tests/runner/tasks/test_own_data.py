"""An .npz file, a folder of images or a prepared dataset gives the same data in each of its forms."""

import io
import json
import struct
import sys
import zipfile
import zlib
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from gossip_jax.runner.config import Config, resolve
from gossip_jax.runner.config.stored import to_stored
from gossip_jax.runner.storage.migrations.settings import from_stored
from gossip_jax.runner.tasks.images import arrays, datasets, folder
from gossip_jax.runner.util import cache
from tests.support.prepared import write_tfds
from tests.support.skips import import_if_built

GREY = np.random.default_rng(0).integers(0, 256, (30, 8, 8, 1), np.uint8)
COLOUR = np.random.default_rng(1).integers(0, 256, (30, 6, 8, 3), np.uint8)
LABELS = np.r_[np.repeat([0, 1, 2], 8), np.repeat([0, 1, 2], 2)]
NAMES = np.array(["class2", "class10", "é"])
TRAIN, TEST = slice(24), slice(24, None)


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(cache, "_place", None)


def load(dataset, **settings):
    return resolve(Config(dataset=dataset, **settings)).load()


def save(x=GREY, y=LABELS, writer=np.savez, **changes):
    content = {"x_train": x[TRAIN], "y_train": y[TRAIN], "x_test": x[TEST], "y_test": y[TEST]} | changes
    writer("a.npz", **{key: value for key, value in content.items() if value is not None})
    return "a.npz"


def assert_holds(found, images):
    np.testing.assert_equal(found.train, (images[TRAIN], LABELS[TRAIN]))
    np.testing.assert_equal(found.test, (images[TEST], LABELS[TEST]))
    assert (found.train.image.dtype, found.train.label.dtype) == (np.uint8, np.int32)
    assert (found.num_classes, found.white) == (3, 255)
    np.testing.assert_allclose(found.mean, images[TRAIN].mean(axis=(0, 1, 2)) / 255)
    np.testing.assert_allclose(found.std, images[TRAIN].std(axis=(0, 1, 2)) / 255)
    assert found.about["sha256"] == load(save(images)).about["sha256"]


INPUTS = {
    "uint8": lambda x: x,
    "float64 to 1": lambda x: x / 255,
    "float32 to 1": lambda x: x.astype(np.float32) * np.float32(1 / 255),
    "float16 to 1": lambda x: (x / 255).astype(np.float16),
    "float32 to 255": lambda x: x.astype(np.float32),
    "int64": lambda x: x.astype(np.int64),
    "big-endian": lambda x: x.astype(">i2"),
    "channels first": lambda x: x.transpose(0, 3, 1, 2),
}


@pytest.mark.parametrize("images", [GREY, COLOUR], ids=["grey", "colour"])
@pytest.mark.parametrize("form", INPUTS)
def test_each_form_of_pixels_gives_the_same_images(form, images, monkeypatch):
    monkeypatch.setattr(arrays, "_BLOCK", 500)
    assert_holds(load(save(INPUTS[form](images))), images)


@pytest.mark.parametrize("shape", [(30, 8, 8), (30, 64)])
def test_grey_images_may_lack_channels_or_be_flat(shape):
    assert_holds(load(save(GREY.reshape(shape) / 255, writer=np.savez_compressed)), GREY)


def test_fortran_order_and_other_key_names_are_read():
    train = np.asfortranarray(COLOUR[TRAIN])
    np.savez(
        "b.npz", X_train=train, train_labels=LABELS[TRAIN], testX=COLOUR[TEST], y_test=LABELS[TEST]
    )
    assert_holds(load("b.npz"), COLOUR)


@pytest.mark.parametrize(
    "labels",
    [
        *(LABELS[:, None], LABELS.astype(np.float32), LABELS + 1, np.array([-1, 7, 10**12])[LABELS]),
        *(np.eye(3)[LABELS], np.eye(5, dtype=bool)[LABELS + 1]),
        *(NAMES[LABELS], np.char.encode(NAMES, "utf-8")[LABELS, None]),
    ],
)
def test_each_form_of_labels_gives_the_same_classes(labels):
    assert_holds(load(save(y=labels)), GREY)


def test_preprocessing_maps_outputs_back_to_the_labels_of_the_user():
    found = json.loads(json.dumps(load(save(y=NAMES[LABELS])).preprocessing))
    assert (found["classes"], found["shape"], found["white"]) == (NAMES.tolist(), [8, 8, 1], 255)


def test_features_of_different_scales_are_standardised_one_by_one(rng):
    features = rng.normal(size=(30, 4)) * [1e-3, 1, 1e4, 0] + [0, 1e4, 0, 5]
    found = load(save(features))
    normalised = (found.train.image / found.white - np.array(found.mean)) / np.array(found.std)
    np.testing.assert_allclose(normalised.mean(axis=0).ravel(), 0, atol=1e-6)
    np.testing.assert_allclose(normalised.std(axis=0).ravel(), [1, 1, 1, 0], atol=1e-6)
    with pytest.raises(ValueError, match="--augment needs images"):
        resolve(Config(dataset="a.npz")).task.make(
            found, model="mlp", width=8, augment=True, dtype="float32"
        )


def test_floats_that_are_no_bytes_keep_their_values(rng):
    images = rng.random((30, 8, 8, 1), np.float32)
    for scale in (1, 1e-9):
        np.testing.assert_array_equal(load(save(images * scale)).test.image, images[TEST] * scale)


@pytest.mark.parametrize(("of_bytes", "of_floats"), [("train", "test"), ("test", "train")])
def test_bytes_beside_fractions_are_refused(of_bytes, of_floats, rng):
    part = {"train": TRAIN, "test": TEST}
    fractions = rng.random(GREY.shape, np.float32)[part[of_floats]]
    save(**{f"x_{of_floats}": fractions})
    with pytest.raises(ValueError, match=f"the {of_bytes} set .* the {of_floats} set .* one scale"):
        load("a.npz")


@pytest.mark.parametrize("divisors", [(1, 255), (255, 1)])
def test_bytes_cast_to_floats_beside_fractions_are_refused(divisors):
    train_divisor, test_divisor = divisors
    save(GREY / train_divisor, x_test=GREY[TEST] / test_divisor)
    with pytest.raises(ValueError, match="one scale"):
        load("a.npz")


def test_counts_as_floats_keep_their_scale_in_a_split_that_has_only_zeros_and_ones():
    binary = GREY[TEST] // 128
    dataset = load(save(GREY.astype(np.float32), x_test=binary.astype(np.float32)))
    np.testing.assert_array_equal(dataset.train.image, GREY[TRAIN])
    np.testing.assert_array_equal(dataset.test.image, binary)


@pytest.mark.parametrize("dtype", [bool, np.float32])
def test_binary_pixels_have_one_scale_as_integers_and_in_another_dtype(dtype):
    binary = GREY // 128
    dataset = load(save(binary, x_test=binary[TEST].astype(dtype)))
    np.testing.assert_array_equal(dataset.train.image, binary[TRAIN])
    np.testing.assert_array_equal(dataset.test.image, binary[TEST])


def test_bytes_beside_divided_bytes_have_one_scale():
    assert_holds(load(save(x_test=GREY[TEST] / 255)), GREY)


def test_a_missing_test_set_is_held_out_and_a_validation_set_is_used():
    np.savez("b.npz", x=GREY, y=LABELS)
    found = load("b.npz")
    assert len(found.test.label) == 6
    assert sorted(map(bytes, [*found.train.image, *found.test.image])) == sorted(map(bytes, GREY))
    found = load(save(x_val=GREY[:3], y_val=LABELS[:3]))
    np.testing.assert_array_equal(found.validation.image, GREY[:3])
    assert (np.diff(found.train.label) < 0).any()  # shuffled, for --train-examples


@pytest.mark.parametrize("name", ["eval", "dev", "hold_out", "testing"])
def test_a_test_set_is_found_under_its_other_names_but_not_in_a_run_of_0_8(name):
    others = {"class_names": NAMES, "image_mean": GREY.mean(axis=0), "about": np.array({})}
    save(x_test=None, y_test=None, **{f"x_{name}": GREY[TEST], f"y_{name}": LABELS[TEST]}, **others)
    assert len(datasets.load_user_dataset("a.npz", reader=4).train.label) == 20
    assert_holds(load("a.npz"), GREY)


def test_a_copy_of_the_test_set_selects_nothing_and_costs_no_training_examples():
    copied = load(save(x_val=GREY[TEST], y_val=LABELS[TEST]))
    assert copied.validation is not None
    assert not copied.selects_by(copied.validation)


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"unseen": GREY[TEST], "answers": LABELS[TEST]}, "unseen looks like inputs"),
        ({"x_test2": COLOUR[TEST]}, "x_test2 looks like inputs"),
        ({"y_test": None}, "no array y_test .it has x_train, y_train, x_test"),
        ({"y_train": LABELS[:5]}, "24 inputs and 5 labels"),
        ({"x_test": COLOUR[TEST]}, r"\(8, 8, 1\) in the train set, but \(6, 8, 3\)"),
        ({"x_test": GREY[:0], "y_test": LABELS[:0]}, "test set is empty"),
        (
            {"x_test": np.where(LABELS[TEST] == 1, np.nan, GREY[TEST].T).T},
            "example 2 of the test .*NaN",
        ),
        ({"x": GREY.astype(complex)}, "real numbers"),
        ({"y": LABELS.astype(object)}, "y_train holds pickled"),
        ({"y": LABELS / 3}, "regression"),
        ({"y": np.ones((30, 3))}, "not one-hot"),
        ({"y": LABELS * 0}, "2 to 100,000 classes; got 1"),
        ({"y_test": NAMES[LABELS[TEST]]}, "strings in one set"),
    ],
)
def test_unsuitable_arrays_are_refused_with_the_cause(changes, cause):
    with pytest.raises(ValueError, match=f"a.npz.*{cause}"):
        load(save(**changes))


def test_a_damaged_npz_is_refused_or_still_right(rng):
    whole = Path(save(writer=np.savez_compressed)).read_bytes()
    for number in range(150):
        content = bytearray(whole)
        content[rng.integers(len(whole))] ^= 1 << rng.integers(8)
        Path("b.npz").write_bytes(content[: None if number % 5 else rng.integers(len(whole))])
        try:
            outcome = load("b.npz").about["classes"]
        except (ValueError, OSError) as error:
            outcome = str(error)
        assert outcome == 3 or "b.npz" in outcome


def test_sizes_are_checked_before_anything_is_allocated(monkeypatch):
    header = io.BytesIO()
    np.lib.format.write_array_header_1_0(
        header, {"descr": "u1", "fortran_order": False, "shape": (10**15,)}
    )
    with zipfile.ZipFile("b.npz", "w") as archive:
        archive.writestr("x_train.npy", header.getvalue())
        archive.writestr("y_train.npy", header.getvalue())
    with pytest.raises(ValueError, match="x_train is damaged"):
        load("b.npz")
    monkeypatch.setattr(arrays, "MAX_BYTES", 1_000)
    for dataset in (save(), write_folder(GREY)):
        with pytest.raises(ValueError, match="the limit is"):
            load(dataset)


def write_folder(images, has_splits=True, convert=lambda image, index: image, suffix="png"):
    for index, (pixels, label) in enumerate(zip(images, LABELS, strict=True)):
        split = ("train" if index < 24 else "Test") if has_splits else ""
        path = Path("photos", split, NAMES[label], f"{index}.{suffix}")
        path.parent.mkdir(parents=True, exist_ok=True)
        convert(Image.fromarray(pixels.squeeze()), index).save(path)
    return "photos"


def test_a_folder_gives_its_images_without_hidden_and_stray_files():
    write_folder(COLOUR, convert=lambda image, index: image.convert("RGBA" if index % 2 else "RGB"))
    for stray in ("README.md", "train/é/._1.png", "train/é/notes.txt", "train/.git/a.png", "train/x/a"):
        Path("photos", stray).parent.mkdir(exist_ok=True)
        Path("photos", stray).write_text("stray")
    assert_holds(load("photos"), COLOUR)
    Path("unpacked").mkdir()
    Path("photos").rename("unpacked/photos")
    assert_holds(load("unpacked/"), COLOUR)


def test_grey_images_are_the_same_in_any_mode():
    def convert(image, index):
        mode = ("L", "RGB", "P", "LA", "I;16")[index % 5]
        is_wide = mode == "I;16"
        return Image.fromarray(np.asarray(image, np.uint16) * 257) if is_wide else image.convert(mode)

    assert_holds(load(write_folder(GREY, convert=convert, suffix="PNG")), GREY)


def test_a_photo_is_turned_upright():
    write_folder(COLOUR)
    for file in Path("photos").rglob("*.png"):
        exif = Image.Exif()
        exif[274] = 6
        with Image.open(file) as image:
            turned = image.transpose(Image.Transpose.ROTATE_90)
        turned.save(file, exif=exif)
    assert_holds(load("photos"), COLOUR)


@pytest.mark.parametrize(("image_size", "side"), [(None, 64), (5, 5)])
def test_images_of_mixed_sizes_are_scaled_to_a_square(image_size, side):
    def convert(image, index):
        return Image.new("RGB", (200 + index, 150), (100 * LABELS[index], 50, 0))

    write_folder(COLOUR, has_splits=False, convert=convert, suffix="jpg")
    found = load("photos", image_size=image_size)
    assert (found.train.image.shape, len(found.test.label)) == ((24, side, side, 3), 6)
    np.testing.assert_allclose(found.train.image[:, -1, -1, 0], 100 * found.train.label, atol=3)


def test_a_changed_image_is_noticed_through_the_cache(tmp_path, monkeypatch):
    monkeypatch.setattr(cache, "_place", tmp_path / "cache")
    before = load(write_folder(GREY)).about
    with monkeypatch.context() as patch:
        patch.delattr(folder, "_decode")
        assert load("photos").about == before
    Image.new("L", (8, 8)).save("photos/train/class2/0.png")
    assert load("photos").about["sha256"] != before["sha256"]


def png_header(side):
    chunks = (b"IHDR" + struct.pack(">IIBBBBB", side, side, 8, 0, 0, 0, 0), b"IDAT")
    framed = (struct.pack(">I", len(c) - 4) + c + struct.pack(">I", zlib.crc32(c)) for c in chunks)
    return b"\x89PNG\r\n\x1a\n" + b"".join(framed)


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        *((content, "not a valid image") for content in (b"", png_header(8))),
        *((png_header(side), "the limit") for side in (12_000, 100_000)),
    ],
)
def test_a_bad_image_is_named(content, cause):
    Path(write_folder(GREY), "train/class2/bad.png").write_bytes(content)
    with pytest.raises(ValueError, match=f"bad.png.*{cause}"):
        load("photos")


def test_a_folder_without_classes_is_refused():
    with pytest.raises(ValueError, match="a subfolder for each class"):
        load(write_folder(GREY) + "/train/class2")


def prepare(name="plants", images=COLOUR, shape=(6, 8, 3), file_format="array_record", **splits):
    tfds = import_if_built("tensorflow_datasets")
    examples = [{"photo": x, "kind": y} for x, y in zip(images, LABELS, strict=True)]
    features = {
        "photo": tfds.features.Image(shape=shape),
        "kind": tfds.features.ClassLabel(num_classes=3),
    }
    splits = {"train": examples[TRAIN], "test": examples[TEST]} | splits
    return write_tfds(Path("tfds"), name, features, splits, file_format)


@pytest.mark.parametrize("file_format", ["array_record", "tfrecord"])
def test_a_prepared_dataset_is_found_by_name_or_path(file_format, monkeypatch):
    prepare("plants/small", file_format=file_format)
    assert_holds(load("plants", data_dir="tfds"), COLOUR)
    assert_holds(load("tfds/plants"), COLOUR)
    monkeypatch.setenv("TFDS_DATA_DIR", "tfds")
    assert_holds(load("plants/small:1.0.0"), COLOUR)
    prepare("plants/large")
    with pytest.raises(ValueError, match="name one: large, small"):
        load("plants")


def test_a_prepared_dataset_may_have_mixed_sizes_and_an_unlabelled_test_set():
    validation = [{"photo": COLOUR[0].repeat(2, 0).repeat(2, 1), "kind": 1}]
    prepare(shape=(None, None, 3), validation=validation, test=[{"photo": COLOUR[0], "kind": -1}])
    found = load("plants", data_dir="tfds")
    np.testing.assert_array_equal(found.train.image, COLOUR[TRAIN])
    assert (found.test.image.shape, found.test.label.tolist()) == ((1, 6, 8, 3), [1])


def test_a_prepared_split_is_found_under_another_name_or_refused():
    tfds = import_if_built("tensorflow_datasets")
    examples = [{"photo": x, "kind": y} for x, y in zip(COLOUR, LABELS, strict=True)]
    features = {
        "photo": tfds.features.Image(shape=(6, 8, 3)),
        "kind": tfds.features.ClassLabel(num_classes=3),
    }
    for name in ("dev", "unseen"):
        write_tfds(Path("tfds"), name, features, {"train": examples[TRAIN], name: examples[TEST]})
    assert_holds(load("dev", data_dir="tfds"), COLOUR)
    with pytest.raises(ValueError, match="none of its splits unseen is named as a test set"):
        load("unseen", data_dir="tfds")


def test_a_prepared_drawing_in_white_stays_visible_when_it_is_scaled():
    prepare(images=np.concatenate([np.full((30, 8, 8, 3), 255, np.uint8), GREY], -1), shape=(8, 8, 4))
    assert np.ptp(load("plants", data_dir="tfds", image_size=7).train.image) > 128


def test_a_prepared_dataset_that_is_truncated_or_no_classification_is_refused():
    tfds = import_if_built("tensorflow_datasets")
    (file,) = prepare(file_format="tfrecord").glob("*-test*")
    file.write_bytes(file.read_bytes()[:-9])
    with pytest.raises(ValueError, match="ends within a record"):
        load("plants", data_dir="tfds")
    write_tfds(Path("tfds"), "poems", {"text": tfds.features.Text()}, {"train": [{"text": "a"}]})
    with pytest.raises(ValueError, match=r"poems .* has text \(Text\)"):
        load("poems", data_dir="tfds")


def test_a_missing_extra_is_named_with_its_install_line(monkeypatch):
    prepare()
    monkeypatch.setitem(sys.modules, "tensorflow_datasets", None)
    with pytest.raises(ValueError, match=r"pip install .*\[tfds\]"):
        load("plants", data_dir="tfds")


def test_a_relative_path_is_found_from_another_directory(monkeypatch):
    settings = to_stored(resolve(Config(dataset=save())))
    Path("elsewhere").mkdir()
    monkeypatch.chdir("elsewhere")
    save(COLOUR)
    assert_holds(resolve(from_stored(settings)).load(), GREY)


@pytest.mark.parametrize("dataset", ["/a b/c|d.npz", "..", "plants/small:1.0.0", "x" * 300])
def test_the_name_of_a_task_is_one_safe_folder_name(dataset):
    name = resolve(Config(dataset=dataset)).task.name
    assert name.replace(".", "").replace("_", "").isalnum()
    assert len(name) <= 50


@pytest.mark.slow
def test_a_run_on_an_npz_learns_and_resumes_only_on_the_same_content(train_cli, rng):
    y = rng.integers(0, 2, 301)
    x = rng.normal(size=(301, 5)) + 10 * y[:, None]
    np.savez("a.npz", x=x, y=y)
    options = "--dataset a.npz --width 64 --batch-size 16 --epochs 3 --backend vmap --out run "
    options += "--workers 2 --protocol all_reduce --learning-rate 0.01 --momentum 0.5"
    code, shown, said = train_cli(*options.split(), "--data-dir", "unused")
    assert code == 0, said
    assert "--data-dir" in shown + said
    assert json.loads(Path("run/result.json").read_text())["result"]["aggregate_accuracy"] > 0.9
    np.savez("a.npz", x=x + 1, y=y)
    code, _, said = train_cli("--resume", "run", "--epochs", "4")
    assert (code, "data has changed" in said) == (2, True)
    np.savez_compressed("a.npz", x=x, y=y)
    assert train_cli("--resume", "run", "--epochs", "4")[0] == 0
