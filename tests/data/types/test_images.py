"""Image inputs: decoding, storage, readers, and every command on an image folder."""

import base64
import io
import struct

import datasets
import numpy as np
import pytest
import tomli_w
import torch
from huggingface_hub import ModelCard
from PIL import Image

import fedkd
from fedkd.app.audit.run import audit_run
from fedkd.app.run.job_export import export_job
from fedkd.app.run.saved_students import find_student_dir
from fedkd.app.run.student_predictions import predict_arguments
from fedkd.data.config import DataConfig, LabelsConfig
from fedkd.data.readers.sources import read_source, resolve_sources
from fedkd.data.readers.tables import ColumnNames
from fedkd.data.split.corpus import load_corpus
from fedkd.data.types.image import Images
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.storage import decode_inputs, encode_inputs
from fedkd.errors import DataError, ModelError
from fedkd.federation.run_directory import RunDirectory
from fedkd.models.onnx_export import export_onnx
from fedkd.models.vision import classifier
from tests.app.deploy.federation import init_deployment
from tests.app.deploy.jobs import approve, run_job, submit
from tests.app.deploy.reviews import configure
from tests.data.types.pictures import CNN, pictures, scenario, write_folder
from tests.errors import raises, run_cli
from tests.models.tiny_backbone import save_checkpoint


def png(pixels, **options):
    Image.fromarray(pixels).save(buffer := io.BytesIO(), "PNG", **options)
    return buffer.getvalue()


def read(source, **options):
    columns = ColumnNames(label="label", **options)
    return read_source(resolve_sources(str(source))[0], columns, ("train", "test")).tables


def test_all_representations_give_the_same_pixels_after_storage(tmp_path):
    x, exif = pictures(2)[0][0], Image.Exif()
    (file := tmp_path / "x.png").write_bytes(png(x))
    exif[0x0112] = 6  # rotate clockwise for display
    cells = [x, x / 255, x.tolist(), torch.tensor(x).permute(2, 0, 1), Image.fromarray(x), file]
    images = Images.from_python([*cells, {"bytes": png(np.rot90(x), exif=exif)}], "x")
    keys, stored = images.content_keys(), decode_inputs(encode_inputs(images))
    file.unlink()
    assert stored.content_keys() == keys and len(set(stored.duplicate_keys())) == 1
    assert (stored.to_array(x.shape) == x).all()


def test_deep_and_transparent_images_keep_their_content():
    gray = pictures(2)[0][0, ..., 0]
    ink = np.dstack([np.zeros((8, 10, 3), np.uint8), 255 - gray])
    images = Images.from_python([png(gray.astype(np.uint16) * 257), png(ink)], "x")
    assert (images.to_array((8, 10, 1))[..., 0] == gray).all()


@pytest.mark.parametrize("level", [255, 245])
def test_light_ink_on_a_transparent_background_stays_visible(level):
    gray = pictures(2)[0][0, ..., 0]
    ink = np.dstack([np.full((8, 10, 3), level, np.uint8), gray])
    images = Images.from_python([png(ink), ink], "x")
    for pixels in images.to_array((8, 10, 1)):
        np.testing.assert_allclose(pixels[..., 0], gray * (level / 255), atol=1)


def test_blank_images_are_refused_as_identical_inputs(tmp_path):
    for index in range(20):
        file = tmp_path / "ab"[index % 2] / f"{index}.png"
        file.parent.mkdir(exist_ok=True)
        file.write_bytes(png(np.full((8, 8, 4), [index, 0, 0, 0], np.uint8)))  # all transparent
    with raises(DataError, key="data.source", code="identical_inputs"):
        load_corpus(DataConfig(source=str(tmp_path), input_type="image"), LabelsConfig(), 0)


@pytest.mark.parametrize("value", [2.0, -0.5, np.nan, 256, np.zeros((5, 5, 5, 5))])
def test_ambiguous_arrays_are_refused(value):
    with raises(DataError, code="bad_array", file="x"):
        Images.from_python(np.zeros((5, 5, 5), int) + value, "x")


@pytest.mark.parametrize("shape", [(9, 0, 0), (1, 1, 8), (2**31, 2**31, 3), (7, 0, 0), (8, 0, 0)])
def test_malformed_images_in_a_job_are_refused(shape):
    with raises(ValueError, code="malformed_inputs"):
        decode_inputs(base64.b64encode(b"image".ljust(64) + struct.pack("<3I", *shape) + bytes(8)))


def test_mixup_stays_between_its_sources():
    images = Images.from_python(np.stack([np.full((5, 6), 50), np.full((5, 6), 200)]), "x")
    mixed = images.augment(40, np.random.default_rng(0)).to_array((5, 6, 1))
    assert (mixed.min(), mixed.max()) == (50, 200) and len(np.unique(mixed)) > 10


def test_large_sets_are_decoded_per_batch(tmp_path, monkeypatch):
    paths, rows = write_folder(tmp_path, 4), np.array([2, 0])
    images = Images.from_python(paths, "x")
    expected = classifier.PixelInputs(images, (6, 6, 3)).batch(rows)
    monkeypatch.setattr(classifier, "MAX_DECODED_BYTES", 0)
    paths[1].unlink()
    actual = classifier.PixelInputs(images, (6, 6, 3)).batch(rows)
    torch.testing.assert_close(actual, expected)


def test_truncated_file_is_named_or_dropped(tmp_path):
    file = write_folder(tmp_path, 6)[2]
    file.write_bytes(file.read_bytes()[:100])
    with raises(DataError, code="bad_rows", mentions="left/2.png"):
        fedkd.plan(scenario(str(tmp_path), tmp_path))
    assert read(tmp_path, on_bad_rows="drop")["train"].label == ("left",) * 2 + ("top",) * 3


def test_folder_layouts(tmp_path):
    write_folder(tmp_path / "Training", 6)
    write_folder(test := tmp_path / "test", 2)
    assert {split: len(t.inputs) for split, t in read(tmp_path).items()} == {"train": 6, "test": 2}
    (test / "top").rename(test / "train")
    assert read(test)["train"].label == ("left", "train")
    (test / "metadata.csv").write_text("file_name,label\ntrain/1.bmp,a\nleft/0.JPG,b\n")
    table = read(test)["train"]
    assert (table.label, [image.mode for image in table.inputs]) == (("a", "b"), ["L", "RGB"])
    with raises(DataError, code="image_paths"):
        read(test / "metadata.csv", input_type="image")


def hub_dataset(root):
    columns = {"img": list(map(str, write_folder(root, 120))), "label": [0, 1] * 60}
    features = {"img": datasets.Image(), "label": datasets.ClassLabel(names=["left", "top"])}
    return datasets.Dataset.from_dict(columns, datasets.Features(features))


@pytest.mark.slow
@pytest.mark.parametrize("source", ["folder", "saved", "arrays.npz"])
def test_init_detects_images(source, tmp_path):
    hub_dataset(tmp_path / "folder").save_to_disk(tmp_path / "saved")
    np.savez(tmp_path / "arrays.npz", **dict(zip("xy", pictures(100), strict=True)))
    with raises(DataError, key="--public", code="no_public_data"):
        run_cli("init", source, "s.toml", cwd=tmp_path)
    run_cli("init", source, "s.toml", "--public-samples", "30", cwd=tmp_path)
    assert tuple(fedkd.plan(tmp_path / "s.toml").class_names) == ("left", "top")
    with raises(ModelError, key="student.model", value="bow"):
        fedkd.plan(tmp_path / "s.toml", {"student.model": "bow"})


@pytest.mark.slow
def test_init_needs_no_public_images_with_a_frozen_backbone(tmp_path):
    write_folder(tmp_path / "photos", 120)
    save_checkpoint(tmp_path / "backbone")
    run_cli("init", "photos", "--backbone", "backbone", cwd=tmp_path)
    plan = fedkd.plan(tmp_path / "photos.toml")
    assert sum(client.num_samples + client.num_test for client in plan.clients) == 120
    assert not list(tmp_path.glob("*.schema.json"))


@pytest.mark.slow
@pytest.mark.parametrize("has_backbone", [False, True])
def test_image_size_from_private_images_is_listed_or_not_drafted(has_backbone, tmp_path):
    sites = [tmp_path / name for name in ("north", "south", "public")]
    for seed, site in enumerate(sites):
        write_folder(site, 60, seed)
    save_checkpoint(tmp_path / "backbone")
    model = {"model": "backbone", "name": str(tmp_path / "backbone")} if has_backbone else CNN
    overrides = {"run.baselines": False, "run.output_dir": str(tmp_path / "runs")}
    if not has_backbone:
        overrides["data.transfer.source"] = str(sites[2])
    options = {"student": model, "teachers": model, "algorithm": "one-shot"}
    result = fedkd.fit(sites[:2], **options, overrides=overrides)
    student = find_student_dir(result.folder, None)
    assert ("size" in InputSpec.load(student).schema) != has_backbone
    listed = ModelCard.load(student / "README.md").data.get("private_values") or []
    assert ("image_format" in listed) != has_backbone
    notices = export_job(RunDirectory(result.folder / "0"), tmp_path / "job")
    titles = [notice.details.get("title") for notice in notices]
    assert ("image format" in titles) != has_backbone


@pytest.mark.slow
def test_run_predict_audit_and_export(tmp_path):
    data, (pixels, labels) = hub_dataset(tmp_path / "data"), pictures(6, 1)
    run = fedkd.run(scenario(data, tmp_path), {"method.0.name": "lelp"})
    assert tuple(run.student.predict(pixels)) == tuple(run.student.predict(data[:6])) == labels
    files = list(map(str, write_folder(tmp_path / "new", 6, 1)))
    assert tuple(line.split()[0] for line in predict_arguments(run.folder, files)) == labels
    with raises(DataError, mentions="missing.png"):
        run.student.predict(["missing.png"])
    card = ModelCard.load(find_student_dir(run.folder, None) / "README.md").data
    assert card.pipeline_tag == card.eval_results[0].task_type == "image-classification"
    audit_run(run.folder, max_samples=10, log=print)
    export = export_onnx(find_student_dir(run.folder, None), tmp_path / "model.onnx")
    exec(export.snippet.replace("image.png", files[1]), scope := {"np": np})
    session = pytest.importorskip("onnxruntime").InferenceSession(export.file)
    expected = run.student.predict_proba(files[1:2])
    np.testing.assert_allclose(session.run(None, scope["inputs"])[0], expected, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("mechanism", ["dp-sgd", "gaussian"])
def test_cnn_learns_with_differential_privacy(mechanism, tmp_path):
    np.savez(file := tmp_path / "data.npz", **dict(zip("xy", pictures(300), strict=True)))
    privacy, (pixels, labels) = {"epsilon": 8.0, "mechanism": {"name": mechanism}}, pictures(6, 1)
    run = fedkd.run(scenario(str(file), tmp_path), {"privacy": privacy, "run.baselines": False})
    assert tuple(run.student.predict(pixels)) == labels


@pytest.mark.slow
def test_deployed_clients_read_image_folders(tmp_path):
    write_folder(tmp_path / "public", 80)
    tables = scenario(str(tmp_path / "public"), tmp_path) | {"run": {"backend": "remote"}}
    (tmp_path / "s.toml").write_text(tomli_w.dumps(tables))
    init_deployment(tmp_path, ["a", "b"], "localhost", 8443, tmp_path / "s.toml")
    for seed, client in enumerate(sorted((tmp_path / "clients").iterdir()), 1):
        files = write_folder(client / "photos", 30, seed)
        configure(client, data={"path": "photos"}, teacher=CNN)
    student = fedkd.load_student(run_job(tmp_path, submit(tmp_path)).root / "student")
    assert tuple(student.predict(files)) == pictures(30)[1]
    files[0].rename(client / "photos/top/relabeled.jpg")
    with raises(DataError, code="inputs_changed"):
        approve(client)
