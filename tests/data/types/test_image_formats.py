"""Images with more than 8 bits, the layouts of folders and npz files, and their coverage check."""

from pathlib import Path

import numpy as np
import pytest
from PIL import Image

import fedkd
from fedkd.app.run.saved_students import find_student_dir
from fedkd.app.run.student_predictions import predict_arguments
from fedkd.data.readers.sources import read_source, resolve_sources
from fedkd.data.readers.tables import ColumnNames
from fedkd.data.schema import DataSchema, ImageSchema
from fedkd.data.types.image import Images
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.storage import decode_inputs, encode_inputs
from fedkd.errors import DataError
from fedkd.models.coverage import check_coverage
from tests.errors import codes, raises, run_cli

CLASSES = ("column", "dot", "row")


def shapes(count, seed=0):
    """Return 8 × 8 images in [0, 1] with a bright column, dot or row, in turn."""
    rng = np.random.default_rng(seed)
    pixels = rng.random((count, 8, 8)) * 0.3
    for index, (i, j) in enumerate(rng.integers(1, 7, (count, 2))):
        pixels[index][(np.s_[:, j], np.s_[i : i + 2, j : j + 2], np.s_[i])[index % 3]] += 0.7
    return pixels


def stored(count, white=255, black=0, seed=0):
    values = np.rint(black + shapes(count, seed) * (white - black))
    return values.astype(np.uint8 if white == 255 else np.uint16)


def write(root, pixels, suffix="png"):
    paths = [Path(root, CLASSES[index % 3], f"{index}.{suffix}") for index in range(len(pixels))]
    for path, image in zip(paths, pixels, strict=True):
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(image).save(path)
    return paths


def read(source, **options):
    columns = ColumnNames(**{"label": "label"} | options)
    return read_source(resolve_sources(str(source))[0], columns, ("train", "test"))


def scenario(source, out, **data):
    data = {"source": str(source), "transfer": {"from": "train", "max_samples": 30}} | data
    tables = {"teacher": "cnn", "student": "cnn", "method": "cross-entropy", "clients.count": 2}
    return {"data": data, "run": {"output_dir": str(out), "baselines": False}} | tables


@pytest.mark.parametrize(("black", "white"), [(0, 1023), (0, 4095), (0, 65535), (1000, 1080)])
def test_deep_images_are_read_like_8_bit_ones(black, white, tmp_path):
    pixels = stored(9, white, black)
    expected = (pixels.astype(float) - black) / (white - black) * 255
    for data in (
        write(tmp_path, pixels),
        pixels,
        [Image.fromarray(x.astype("i4")) for x in pixels],
    ):
        images = Images.from_python(data, "x")
        copy = decode_inputs(encode_inputs(images))
        assert copy.content_keys() == images.content_keys()
        assert copy[:2].pixel_range == (black, white)
        np.testing.assert_allclose(copy.to_array((8, 8, 1))[..., 0], expected, atol=0.51)


def test_integer_mode_with_8_bit_values_is_unchanged():
    pixels = stored(3)
    images = Images.from_python([Image.fromarray(x.astype(np.int32)) for x in pixels], "x")
    assert (images.to_array((8, 8, 1))[..., 0] == pixels).all()


def test_saved_range_replaces_an_inferred_but_not_a_declared_one():
    dark = Images.from_python(stored(3, 1023), "x")
    spec = InputSpec.of(Images.from_python(stored(3, 4095), "x"))
    assert spec.read(dark, "x").to_array((8, 8, 1)).max() <= 64
    own = dark.with_declared(ImageSchema(pixel_range=(0, 1023)))
    assert spec.read(own, "x").to_array((8, 8, 1)).max() > 240


def test_splits_share_one_range_and_clients_infer_none(tmp_path):
    write(tmp_path / "train", stored(6, 4095))
    write(tmp_path / "test", stored(6, 900))
    source = read(tmp_path)
    assert {table.inputs.pixel_range for table in source.tables.values()} == {(0, 4095)}
    assert codes(source.warnings) == ["inferred_pixel_range"]
    assert read(tmp_path, infer_images=False).tables["train"].inputs.pixel_range is None


def test_schema_sets_size_channels_and_range(tmp_path):
    write(tmp_path / "data", stored(6, 4095))
    declared = ImageSchema(size=(4, 6), channels=3, pixel_range=(0, 8190))
    source = read(tmp_path / "data", image=declared)
    images = source.tables["train"].inputs
    assert (images.typical_shape(5), source.warnings) == ((4, 5, 3), ())
    assert 120 < images.to_array((8, 8, 1)).max() <= 128


def test_drafted_range_ignores_hot_pixels():
    pixels = np.kron(stored(6, 4095), np.ones((1, 4, 4), np.uint16))
    pixels[:, 0, 0] = 65535
    images = Images.from_python(pixels, "x")
    assert codes(check_coverage({}, {"a": images})) == ["low_contrast"]
    assert images.draft_schema() == ImageSchema(size=(32, 32), channels=1, pixel_range=(0, 4095))


@pytest.mark.parametrize(
    ("code", "change"),
    [
        (None, lambda x: (x * 0.7 + 30).astype(np.uint8)),
        ("low_contrast", lambda x: x // 16),
        ("different_pixel_scale", lambda x: x // 4),
        ("different_pixel_scale", lambda x: 255 - x),
        ("different_image_size", lambda x: np.kron(x, np.ones((1, 5, 5), np.uint8))),
        ("unseen_color", lambda x: np.stack([x, x // 2, x], axis=-1)),
        ("inferred_pixel_range", lambda x: x.astype(np.uint16) * 16),
    ],
)
def test_site_with_other_images_is_named(code, change):
    public, same = (Images.from_python(stored(12, seed=seed), "x") for seed in (1, 2))
    sites = {"same": same, "other": Images.from_python(change(stored(12)), "x")}
    notices = check_coverage(public.summarize(), sites)
    found = [(n.code, f["site"], f["count"]) for n in notices for f in n.details["findings"]]
    assert found == ([(code, "other", 12)] if code else [])


def test_site_with_more_bits_is_reported_as_clipped(tmp_path):
    write(tmp_path / "a", stored(30, 4095))
    write(tmp_path / "b", stored(30, 65535, seed=1))
    sources = {"data.source": [str(tmp_path / "a"), str(tmp_path / "b")]}
    plan = fedkd.plan(scenario("", tmp_path), sources | {"clients.partition.by": "source"})
    (warning,) = (w for w in plan.warnings if w.code == "clipped_pixels")
    assert [finding["site"] for finding in warning.details["findings"]] == ["b"]


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize(("black", "white"), [(0, 4095), (1000, 1080)])
def test_student_learns_from_deep_private_and_8_bit_public_images(black, white, tmp_path):
    write(tmp_path / "private", stored(180, white, black))
    write(tmp_path / "public", stored(90, seed=1))
    transfer = {"source": str(tmp_path / "public")}
    brief = {"teacher.max_steps": 150, "student.max_steps": 150}
    run = fedkd.run(scenario(tmp_path / "private", tmp_path, transfer=transfer), brief)
    assert run.metrics.accuracy["cross-entropy"] > 0.85
    saved = InputSpec.load(find_student_dir(run.folder, None))
    assert saved.schema == {"pixelRange": [black, white]}
    new = write(tmp_path / "new", stored(30, white, black, seed=2))
    assert np.mean([tuple(run.student.predict([p])) == (p.parent.name,) for p in new]) > 0.85
    dark = write(tmp_path / "dark", stored(3, black + (white - black) // 20, black))
    assert codes(predict_arguments(run.folder, list(map(str, dark)))[3:]) == ["low_contrast"]


@pytest.mark.parametrize("layout", ["{site}/{label}", "all/{site}/{label}", "{label}/site_{site}"])
def test_site_directories_are_not_classes(layout, tmp_path):
    for site in ("north", "south"):
        for path in write(tmp_path / "source", stored(3)):
            folder = tmp_path / "data" / layout.format(site=site, label=path.parent.name)
            folder.mkdir(parents=True)
            path.rename(folder / path.name)
    source = read(tmp_path / "data", domain="site")
    table = source.tables["train"]
    pairs = {(d.removeprefix("site_"), y) for d, y in zip(table.domain, table.label, strict=True)}
    assert pairs == {(site, name) for site in ("north", "south") for name in CLASSES}
    assert not source.warnings
    assert codes(read(tmp_path / "data").warnings) == ["site_directories"]


@pytest.mark.parametrize("inner", [("images", "images"), ("patient1", "patient2"), ("{}1", "{}2")])
def test_directories_inside_classes_are_not_classes(inner, tmp_path):
    for index, path in enumerate(write(tmp_path, stored(6))):
        folder = path.parent / inner[index % 2].format(path.parent.name)
        folder.mkdir(exist_ok=True)
        path.rename(folder / path.name)
    assert set(read(tmp_path).tables["train"].label) == set(CLASSES)


@pytest.mark.parametrize("layout", ["{0}/{0}", "archive/{0}", "{0}/photos"])
def test_directories_of_an_extracted_archive_are_skipped(layout, tmp_path):
    write(tmp_path / layout.format("train"), stored(6))
    write(tmp_path / layout.format("test"), stored(3))
    tables = read(tmp_path).tables
    assert (tables["train"].label[::2], tables["test"].label) == (CLASSES, CLASSES)


def test_other_suffixes_are_read_or_counted(tmp_path):
    for suffix in ("jpg", "jfif", "pnm"):
        write(tmp_path, stored(3), suffix)
    for name in ("dot/a.dcm", "row/b.dcm", "row/c.heic", "README.md", "dot/Thumbs.db"):
        (tmp_path / name).write_text("")
    source = read(tmp_path)
    (warning,) = source.warnings
    assert len(source.tables["train"].inputs) == 9
    assert warning.details == {"count": 3, "suffixes": {".dcm": 2, ".heic": 1}}


@pytest.mark.slow
@pytest.mark.parametrize(("x", "y"), [("{}_images", "{}_labels"), ("x_{}", "y_{}")])
def test_npz_splits_of_medmnist_and_keras(x, y, tmp_path):
    arrays = {}
    for seed, (split, count) in enumerate({"train": 60, "test": 12}.items()):
        arrays[x.format(split)] = stored(count, seed=seed)
        arrays[y.format(split)] = np.arange(count)[:, None] % 3
    np.savez(file := tmp_path / "data.npz", **arrays)
    test = read(file).tables["test"]
    assert test.label == ("0", "1", "2") * 4
    assert (test.inputs.to_array((8, 8, 1))[..., 0] == stored(12, seed=1)).all()
    run_cli("init", "data.npz", "--public-samples", "20", cwd=tmp_path)
    assert fedkd.plan(tmp_path / "data.toml").num_test == 12
    np.savez(file, **arrays | {y.format("train"): np.ones((60, 4))})
    with raises(DataError, code="bad_array", value=y.format("train")):
        read(file)


@pytest.mark.slow
def test_init_proposes_sites_and_the_pixel_range(tmp_path):
    for seed, site in enumerate(("north", "south")):
        write(tmp_path / "scans" / site, stored(60, 4095, seed=seed))
    run_cli("init", "scans", "--public-samples", "40", cwd=tmp_path)
    plan = fedkd.plan(tmp_path / "scans.toml")
    assert (plan.class_names, [c.name for c in plan.clients]) == (CLASSES, ["north", "south"])
    drafted = DataSchema.read(tmp_path / "scans.schema.json")
    assert drafted.image == ImageSchema(size=(8, 8), channels=1, pixel_range=(0, 4095))
    assert not {"inferred_pixel_range", "low_contrast"} & set(codes(plan.warnings))
