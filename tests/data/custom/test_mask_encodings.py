"""Masks are read by convention where it is unambiguous, and otherwise as the user states."""

import io
import re

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image
from torch import nn

import fedscale as fs

RADII = np.hypot(*(np.indices((24, 24)) - 12))
CLASSES = np.stack([(r > RADII).astype(np.uint8) + (r / 2 > RADII) for r in np.linspace(6, 9, 12)])
BINARY = CLASSES.clip(max=1)
IMAGES = np.random.default_rng(0).integers(255, size=(12, 24, 24, 3), dtype=np.uint8)
RGB = np.array([[255, 255, 255], [255, 0, 0], [0, 0, 128]], np.uint8)


def model(num_classes):
    return nn.Conv2d(3, num_classes, 1)


def config(data, **keys):
    source = {"data.name": str(data)} if hasattr(data, "exists") else {"data": (IMAGES, data)}
    keys = {f"data.{key}": value for key, value in {"clients": 2, **keys}.items()}
    keys |= {"task.name": "segmentation", "data.partition": "iid", "rounds": 1}
    return fs.preset("fedavg", backbone=model, **source, **keys)


def classes_of(run):
    data = run.data.load()
    order = np.argsort(np.concatenate([data.train.rows, data.test.rows]))
    return np.concatenate([data.train.targets, data.test.targets])[order]


def coded(*values):
    """Return a function that saves a mask with these values for its classes."""
    return lambda n: Image.fromarray(np.uint8(values)[(CLASSES if len(values) > 2 else BINARY)[n]])


def bits(n):
    return Image.fromarray(BINARY[n] > 0)


def palette(indices, *greys):
    def picture(n):
        mask = coded(*indices)(n)
        mask.putpalette(np.repeat(greys, 3).tolist())
        return mask

    return picture


def write(folder, first, second=None, ending="png", sites=True):
    for n, image in enumerate(IMAGES):
        site = folder / "clients" / "ab"[n >= 6] if sites else folder
        mask = (second if second and n >= 6 else first)(n)
        for picture, name in ((Image.fromarray(image), "images"), (mask, "masks")):
            (site / name).mkdir(parents=True, exist_ok=True)
            picture.save(
                site / name / f"{n:02}.{'png' if name == 'images' else ending}", quality=100
            )
    return folder


@pytest.mark.slow_except("bits-None-png")
@pytest.mark.parametrize(
    ("first", "second", "ending"),
    [
        (bits, None, "png"),
        (bits, coded(0, 255), "png"),
        (bits, coded(0, 1), "png"),
        (coded(0, 255), None, "jpg"),
        (palette((1, 0), 255, 0), None, "png"),
        (palette((0, 1), 255, 0), None, "png"),
        (palette((1, 0), 255, 0), palette((0, 1), 0, 255), "png"),
        (palette((0, 1), 0, 255), coded(0, 255), "png"),
    ],
)
def test_binary_masks_need_no_setting(first, second, ending, tmp_path):
    run = config(write(tmp_path, first, second, ending))
    assert np.array_equal(classes_of(run), BINARY)
    assert "background" not in str(run.data.dataset_metadata.warnings)


@pytest.mark.slow
@pytest.mark.parametrize("sites", [False, True])
@pytest.mark.parametrize(
    ("first", "second", "stated", "expected"),
    [
        (coded(0, 1), coded(0, 255), "0+1/255", BINARY),
        (coded(0, 128), coded(0, 255), "0+128/255", BINARY),
        (coded(0, 1, 2), coded(0, 128, 255), "0+1/128+2/255", CLASSES),
        (coded(*RGB), None, "white+red+#000080", CLASSES),
    ],
)
def test_ambiguous_masks_are_refused_until_stated(first, second, stated, expected, sites, tmp_path):
    write(tmp_path, first, second, sites=sites)
    arrays = np.stack([(second if second and n >= 6 else first)(n) for n in range(12)])
    for data in (tmp_path, arrays):
        with pytest.raises(fs.ConfigError, match=r"mask(s/| )\d.*data.mask_classes") as caught:
            config(data)
        assert not second or stated in str(caught.value)
        assert np.array_equal(classes_of(config(data, mask_classes=stated)), expected)


@pytest.mark.parametrize(
    ("first", "second", "ending", "message"),
    [
        (coded(0, 255), coded(255, 0), "png", "differ in their background"),
        (coded(0, 1, 255), coded(0, 255), "png", "differ in encoding"),
        (coded(0, 128, 255), None, "jpg", "grey areas"),
        (coded(0, 1), None, "jpg", "JPEG compression"),
        (coded(0, 1), coded(0, 255), "jpg", "differ in encoding"),
    ],
)
def test_masks_that_a_convention_would_misread(first, second, ending, message, tmp_path):
    with pytest.raises(fs.ConfigError, match=message):
        config(write(tmp_path, first, second, ending))


@pytest.mark.parametrize(
    ("values", "as_given"),
    [((255, 0, 128), (2, 0, 1)), ((2, 1, 3), (2, 1, 3)), ((255, 0, 1), (-100, 0, 1))],
)
def test_a_doubtful_background_is_refused_with_two_settings_that_work(values, as_given):
    masks = np.uint8(values)[CLASSES]
    with pytest.raises(fs.ConfigError, match=r"if .* the background") as caught:
        config(masks)
    first, second = re.findall(r"data.(mask_\w+)=([\d+]+)", str(caught.value))
    for setting, expected in ((first, CLASSES), (second, np.array(as_given)[CLASSES])):
        assert np.array_equal(classes_of(config(masks, **dict([setting]))), expected)


def test_the_remedy_for_a_doubtful_background_keeps_ignoring_unlabelled_pixels():
    masks = np.uint8((2, 0, 1))[CLASSES]
    masks[:, 0, 0] = 255
    with pytest.raises(fs.ConfigError, match=r"=2\+0\+1 data.mask_ignore=255, and otherwise"):
        config(masks)
    assert classes_of(config(masks, mask_classes="2+0+1", mask_ignore=255)).min() == -100


def test_the_statement_reaches_the_cache_and_the_run_id(tmp_path):
    for data in (write(tmp_path, coded(0, 128, 255)), np.uint8([0, 128, 255])[CLASSES]):
        plain = config(data)
        swapped = plain.replace({"data.mask_classes": {0: 0, 255: 1, 128: 2}})
        ignoring = plain.replace({"data.mask_ignore": 255})
        assert len({plain.run_id, swapped.run_id, ignoring.run_id}) == 3
        for run, classes in ((swapped, [0, 2, 1]), (ignoring, [0, 1, -100]), (plain, [0, 1, 2])):
            assert np.array_equal(classes_of(run), np.array(classes)[CLASSES])
        assert swapped.replace({"data.mask_classes": ""}).run_id == plain.run_id
    assert fs.run(swapped).summary["status"] == "completed"


@pytest.mark.parametrize(
    ("stated", "message"),
    [
        ("0+1", "does not list the mask values 2"),
        ("0+1-2+2", "listed twice"),
        ("0", "only one class"),
        ("0+tumour", "not a mask value"),
    ],
)
def test_wrong_statements(stated, message):
    with pytest.raises(fs.ConfigError, match=message):
        config(CLASSES, mask_classes=stated)


def test_a_statement_needs_masks():
    with pytest.raises(fs.ConfigError, match="has no segmentation masks"):
        fs.preset("fedavg", **{"data.mask_classes": "0+1"})


@pytest.mark.parametrize("column", ["label", "annotation"])
def test_masks_in_a_table(column, tmp_path):
    def cell(pixels):
        Image.fromarray(pixels).save(stream := io.BytesIO(), "PNG")
        return {"bytes": stream.getvalue(), "path": None}

    table = pa.table({"image": [*map(cell, IMAGES)], column: [*map(cell, CLASSES)]})
    pq.write_table(table, tmp_path / "scans.parquet")
    assert np.array_equal(classes_of(config(tmp_path / "scans.parquet")), CLASSES)


def test_channel_axes_and_unknown_folder_names(tmp_path):
    for masks in (BINARY[:, None], BINARY[..., None] > 0, BINARY[..., None].repeat(3, 3) * 255):
        assert np.array_equal(classes_of(config(masks)), BINARY)
    (write(tmp_path, bits, sites=False) / "masks").rename(tmp_path / "SegmentationClass")
    with pytest.raises(fs.ConfigError, match=r"SegmentationClass.*folders images and masks"):
        config(tmp_path)
