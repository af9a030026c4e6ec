"""Writes small datasets in the layout of tensorflow-datasets, without TensorFlow."""

import io
import struct
from pathlib import Path

import numpy as np
from PIL import Image

from tests.support.skips import import_if_built


def write_tfds(data_dir: Path, name: str, features, splits, file_format="array_record") -> Path:
    """Writes version 1.0.0 of NAME or NAME/CONFIG, and returns its folder. `splits` holds examples."""
    tfds = import_if_built("tensorflow_datasets")
    folder, features = data_dir / name / "1.0.0", tfds.features.FeaturesDict(features)
    folder.mkdir(parents=True)
    infos = []
    for split, examples in splits.items():
        records = [features.serialize_example(_with_pngs(example)) for example in examples]
        file = folder / f"{name.split('/')[0]}-{split}.{file_format}-00000-of-00001"
        if file_format == "tfrecord":  # with zeros for checksums
            file.write_bytes(b"".join(struct.pack("<QI", len(r), 0) + r + bytes(4) for r in records))
        else:
            module = import_if_built("array_record.python.array_record_module")
            writer = module.ArrayRecordWriter(str(file), "group_size:1")
            for record in records:
                writer.write(record)
            writer.close()
        infos.append(tfds.core.SplitInfo(split, shard_lengths=[len(records)], num_bytes=0))
    tfds.folder_dataset.write_metadata(
        data_dir=folder, features=features, split_infos=infos, check_data=False
    )
    return folder


def _with_pngs(example):
    """tensorflow-datasets would need TensorFlow to encode an image."""

    def png(pixels):
        Image.fromarray(pixels).save(buffer := io.BytesIO(), "PNG")
        return buffer.getvalue()

    return {key: png(value) if np.ndim(value) == 3 else value for key, value in example.items()}
