"""A folder of images keeps its content in every format, depth and orientation, and its splits."""

import struct
import zlib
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
    np.testing.assert_allclose(found, images, 0, 1e-4)
    assert "warning" not in capsys.readouterr().err


def test_values_that_are_not_finite_do_not_change_the_scale():
    values = RAMP.astype(np.float32) / 255
    values[0, 1:4] = np.nan, np.inf, -np.inf
    assert read("tif", values)[0].ravel() == pytest.approx([0, 0, 255, 0, *range(4, 256)], abs=1e-4)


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


def png(values):
    height, width, channels = values.shape
    header = struct.pack(">IIBBBBB", width, height, 16, {2: 4, 3: 2, 4: 6}[channels], 0, 0, 0)
    rows = zlib.compress(b"".join(b"\0" + row.astype(">u2").tobytes() for row in values))
    return b"\x89PNG\r\n\x1a\n" + b"".join(
        struct.pack(">I", len(one) - 4) + one + struct.pack(">I", zlib.crc32(one))
        for one in (b"IHDR" + header, b"IDAT" + rows, b"IEND")
    )


def tiff(values, order="<", is_compressed=False, orientation=1, planes=1):
    height, width, channels = values.shape
    content = values.astype(f"{order}u2").tobytes()
    content = zlib.compress(content) if is_compressed else content
    tags = {256: width, 257: height, 258: 16, 259: 8 if is_compressed else 1, 262: 2, 273: 8}
    tags |= {274: orientation, 277: channels, 278: height, 279: len(content), 284: planes}
    entries = b"".join(struct.pack(f"{order}HHIHH", tag, 3, 1, value, 0) for tag, value in tags.items())
    start = (b"II" if order == "<" else b"MM") + struct.pack(f"{order}HI", 42, 8 + len(content))
    return start + content + struct.pack(f"{order}H", len(tags)) + entries + bytes(4)


def read_file(name, content, *arguments):
    Path("photos/a").mkdir(parents=True)
    Path("photos/a", name).write_bytes(content)
    return folder.read(Path("photos"), *arguments or [None])["train"].image[0]


TEN_BITS = np.random.default_rng(0).permutation(np.linspace(0, 1023, 72).astype(int)).reshape(4, 6, 3)
OPAQUE = np.dstack([TEN_BITS, np.full((4, 6), 65_535)])


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("0.png", png(TEN_BITS)),
        ("0.png", png(OPAQUE)),
        ("0.tif", tiff(OPAQUE)),
        ("0.tif", tiff(np.rot90(TEN_BITS), orientation=6)),
        *(("0.tif", tiff(TEN_BITS, order, packs)) for order in "<>" for packs in (False, True)),
        ("0.ppm", b"P6 6 4 65535 " + TEN_BITS.astype(">u2").tobytes()),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_deep_colours_keep_every_bit(name, content):
    np.testing.assert_allclose(read_file(name, content), TEN_BITS * 255 / 1023, 0, 1e-4)


def test_a_deep_grey_image_with_alpha_keeps_every_bit_on_its_background():
    grey, alpha = np.array([[0, 1, 1023, 5]]), np.array([[9, 9, 9, 0]])
    found = read_file("0.png", png(np.dstack([grey, alpha])))
    assert found.ravel() == pytest.approx([0, 255 / 1023, 255, 255])


def test_deep_colours_keep_their_values_when_they_are_scaled():
    found = read_file("0.png", png(np.full((4, 6, 3), [0, 1, 1023])), 3)
    np.testing.assert_allclose(found, np.full((3, 3, 3), [0, 255 / 1023, 255]), 1e-6)


def test_a_run_of_0_8_keeps_the_upper_byte_of_deep_colours():
    np.testing.assert_array_equal(read_file("0.png", png(TEN_BITS), None, True), TEN_BITS >> 8)


def test_one_bright_image_does_not_flatten_the_others_but_in_a_run_of_0_8():
    found = read("png", RAMP.astype(np.uint16), RAMP.astype(np.uint16) * 257)
    assert len(np.unique(found[0])) == 256
    rounded = folder.read(Path("photos"), None, is_partial=True)["train"].image[..., 0]
    np.testing.assert_array_equal(rounded, [RAMP > 128, RAMP])


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("0.tif", tiff(TEN_BITS, planes=2), "only as interleaved"),
        ("0.ppm", b"P3 1 1 65535 1 2 3", "only as interleaved, binary"),
    ],
    ids=["planes", "plain"],
)
def test_deep_colours_that_cannot_be_read_in_full_are_refused(name, content, message):
    with pytest.raises(ValueError, match=message):
        read_file(name, content)


def test_content_that_would_be_lost_is_refused():
    with pytest.raises(ValueError, match="the content of 1 image"):
        read("tif", RAMP.astype(np.float32), np.where(RAMP, RAMP, np.float32(-3e38)))
    with pytest.raises(ValueError, match="several frames"):
        read("tif", RAMP, RAMP, save_all=True, append_images=[Image.fromarray(RAMP)])
    read("tif", RAMP, RAMP)
    Path("photos/0/0.dng").touch()
    folder.read(Path("photos"), None)
    Path("photos/0/1.dcm").touch()
    with pytest.raises(ValueError, match=r"1\.dcm: \.dcm is not supported"):
        folder.read(Path("photos"), None)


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
        ("train", "hold_out"),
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
    ("folders", "message"),
    [
        (("learn/cat", "learn/dog", "check/cat", "check/dog"), "either pair may be the classes"),
        (("cat/train", "cat/test", "dog/train", "dog/test"), "either pair may be the classes"),
        (("train/cat", "train/dog", "unseen/cat"), "unseen holds images beside train"),
        (("train/cat", "train/dog", "test"), r"1 image\(s\) have no class"),
    ],
)
def test_a_layout_that_would_be_misread_is_refused_but_not_in_a_run_of_0_8(folders, message):
    with pytest.raises(ValueError, match=message):
        classes_of(*folders)
    assert [*folder.read(Path("photos"), None, is_partial=True)] == ["train"]


def test_classes_in_train_may_have_the_same_subfolders():
    found = classes_of(*(f"train/{label}/{time}" for label in "ab" for time in ("day", "night")))
    assert found == {"train": ["a", "a", "b", "b"]}
