"""A folder of images keeps its content in every format, depth and orientation, and its splits."""

from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from gossip_jax.runner.tasks.images import folder
from gossip_jax.runner.util import cache

RAMP = np.arange(256, dtype=np.uint8).reshape(8, 32)
MODES = {
    "png": ("1", "L", "LA", "P", "RGB", "RGBA"),
    "jpg": ("L", "RGB", "CMYK"),
    "bmp": ("1", "L", "P", "RGB", "RGBA"),
    "gif": ("1", "L", "P"),
    "tif": ("1", "L", "LA", "P", "PA", "RGB", "RGBA", "CMYK", "YCbCr", "LAB", "I", "F"),
    "webp": ("RGB", "RGBA"),
    "ppm": ("1", "L", "RGB"),
    "avif": ("L", "RGB", "RGBA"),
}
LOSSY = ("jpg", "webp", "avif")


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(cache, "_place", None)


def read(suffix, *images, **options):
    for index, image in enumerate(images):
        Path(f"photos/{index}").mkdir(parents=True, exist_ok=True)
        image = Image.fromarray(image) if isinstance(image, np.ndarray) else image
        image.save(
            f"photos/{index}/0.{suffix}", **options, **({"quality": 100} if suffix in LOSSY else {})
        )
    return folder.read(Path("photos"), None)["train"].image[..., 0]


@pytest.mark.parametrize("suffix", MODES)
def test_every_mode_of_a_format_gives_the_picture(suffix):
    for mode in MODES[suffix]:
        expected = np.uint8(255) * (RAMP > 99) if mode == "1" else RAMP
        image = Image.fromarray(expected).convert("RGB" if mode == "LAB" else "L").convert(mode)
        # Older versions of Pillow refuse YCbCr that is not compressed.
        options = {"compression": "tiff_lzw"} if mode == "YCbCr" else {}
        tolerance = 4 if suffix in LOSSY or mode in ("LAB", "YCbCr") else 0
        np.testing.assert_allclose(
            read(suffix, image, **options)[0], expected.astype(int), 0, tolerance, err_msg=mode
        )


@pytest.mark.parametrize("suffix", ["png", "jpg", "tif", "webp", "avif"])
def test_every_orientation_is_turned_upright(suffix):
    stored = RAMP, RAMP[:, ::-1], RAMP[::-1, ::-1], RAMP[::-1], RAMP.T
    stored += np.rot90(RAMP), RAMP[::-1, ::-1].T, np.rot90(RAMP, -1)
    for orientation, values in enumerate(stored, 1):
        exif = Image.Exif()
        exif[274] = orientation
        found = read(suffix, values, exif=exif)[0]
        np.testing.assert_allclose(found, RAMP.astype(int), 0, 4, err_msg=f"{orientation=}")


@pytest.mark.parametrize(
    ("suffix", "dtype", "scale", "offset"),
    [
        *((suffix, "u2", scale, 0) for suffix in ("png", "tif", "pgm") for scale in (1, 16, 257)),
        ("tif", ">u2", 4, 0),
        ("png", "u2", 1, 30_000),
        ("tif", "i4", 8, -1024),
        ("tif", "i4", 2**20, 0),
        *(("tif", "f4", scale, 0) for scale in (1 / 255, 1 / 250, 1, 1e-6)),
        ("tif", "f4", 2 / 255, -1),
    ],
)
def test_deep_images_keep_their_shades_on_one_scale(suffix, dtype, scale, offset, capsys):
    images = (RAMP, RAMP // 2)
    found = read(suffix, *((image.astype(float) * scale + offset).astype(dtype) for image in images))
    np.testing.assert_array_equal(found, images)
    assert "warning" not in capsys.readouterr().err


def test_values_that_are_not_finite_do_not_change_the_scale():
    values = RAMP.astype(np.float32) / 255
    values[0, 1:4] = np.nan, np.inf, -np.inf
    assert read("tif", values)[0].ravel().tolist() == [0, 0, 255, 0, *range(4, 256)]


@pytest.mark.parametrize("suffix", ["png", "tif", "webp"])
@pytest.mark.parametrize(("inks", "background"), [((0,), 255), ((255,), 0), ((0, 255), 128)])
def test_a_drawing_on_a_transparent_background_stays_visible(inks, background, suffix):
    found = read(suffix, *(np.dstack([np.full_like(RAMP, ink)] * 3 + [RAMP]) for ink in inks))
    np.testing.assert_allclose(
        found, [background + (ink - background) * (RAMP / 255) for ink in inks], 0, 2
    )


def test_a_faint_white_line_on_a_transparent_background_stays_visible():
    values = np.zeros((100, 100, 4), np.uint8)
    values[50, 50:53] = 255
    assert np.count_nonzero(read("png", values)) == 3


def test_content_that_is_lost_is_warned_of(capsys):
    read("tif", RAMP.astype(np.float32), np.where(RAMP, RAMP, np.float32(-99_999)))
    assert "warning: 1 image(s) keep at most 16 shades" in capsys.readouterr().err
    read("tif", RAMP, RAMP, save_all=True, append_images=[Image.fromarray(RAMP)])
    assert "warning: only the first frame" in capsys.readouterr().err
    Path("deep/a").mkdir(parents=True)
    twelve_bits = (RAMP.repeat(3).astype(np.uint16) * 16).astype(">u2")
    Path("deep/a/0.ppm").write_bytes(b"P6 32 8 65535 " + twelve_bits.tobytes())
    folder.read(Path("deep"), None)
    assert "warning: the brightest pixel is 16" in capsys.readouterr().err


def classes_of(*folders):
    for name in folders:
        Path("photos", name).mkdir(parents=True)
        Image.fromarray(RAMP).save(Path("photos", name, "0.png"))
    return {split: found.label.tolist() for split, found in folder.read(Path("photos"), None).items()}


@pytest.mark.parametrize(
    "names",
    [
        ("training_set", "test_set"),
        ("Training Data", "Testing Data"),
        ("trainset", "testset"),
        ("TrainImages", "TEST"),
        ("train2017", "test2017"),
        ("train", "test_set"),
        ("seg_train/seg_train", "seg_test/seg_test"),
    ],
)
def test_splits_are_found_under_their_usual_names(names, capsys):
    found = classes_of(*(f"{split}/{label}" for split in names for label in ("cat", "dog")))
    assert found == {"train": ["cat", "dog"], "test": ["cat", "dog"]}
    assert not capsys.readouterr().err


def test_classes_may_be_named_like_splits(capsys):
    found = classes_of("bullet_train", "test_tube", "train_station/day", "valley")
    assert found == {"train": ["bullet_train", "test_tube", "train_station", "valley"]}
    assert not capsys.readouterr().err


@pytest.mark.parametrize(
    ("folders", "message"),
    [
        (("training_set", "test_set"), "are splits, not classes"),
        (("val/cat", "test/cat"), "are splits, not classes"),
        (("train_a/cat", "train_b/cat", "test/cat"), "could both be the train set"),
    ],
)
def test_splits_that_cannot_be_used_are_refused(folders, message):
    with pytest.raises(ValueError, match=message):
        classes_of(*folders)


@pytest.mark.parametrize(
    ("folders", "warning"),
    [
        (("learn/cat", "learn/dog", "check/cat", "check/dog"), "check and learn are taken as classes"),
        (("cat/train", "cat/test", "dog/train", "dog/test"), "test and train are merged"),
        (("train/cat", "train/dog", "holdout/cat"), "skipped holdout"),
    ],
)
def test_a_layout_that_may_be_misread_is_warned_of(folders, warning, capsys):
    classes_of(*folders)
    assert warning in capsys.readouterr().err
