"""``refresh`` keeps the declared size current, and says which samples are not new."""

import shutil

import numpy as np
import pytest
from PIL import Image

from fedkd.app.deploy.approval.data_version import load_settings
from fedkd.app.deploy.approval.sample_keys import read_samples
from fedkd.data.samples import Samples
from fedkd.data.types.storage import read_keys
from fedkd.federation.deployment_settings import read_client_settings
from tests.app.deploy.jobs import approve, submit
from tests.app.deploy.reviews import DP_SGD, configure, deploy_reviews, reviews, write_csv
from tests.errors import run_cli


@pytest.fixture
def client(tmp_path):
    return deploy_reviews(tmp_path / "d", DP_SGD)


def test_declared_size_follows_the_data_only_if_the_operator_agrees(client, capsys):
    write_csv(client / "private.csv", reviews(96, "a"))
    run_cli("deploy", "refresh", client)
    assert read_client_settings(client).data.num_samples == 50
    assert "--yes" in capsys.readouterr().out
    run_cli("deploy", "refresh", client, "--yes")
    assert read_client_settings(client).data.num_samples == 100
    write_csv(client / "private.csv", reviews(103, "a"))
    run_cli("deploy", "refresh", client)
    assert "--yes" not in capsys.readouterr().out


@pytest.mark.parametrize("tables", [{}, {"topics": {}}])
def test_sample_is_named_by_its_row_despite_dropped_ones(client, tables):
    write_csv(client / "private.csv", [("", "bad"), ("fine lamp", "good")])
    configure(client, data={"path": "private.csv", "on_bad_rows": "drop"}, **tables)
    assert set(read_samples(client, load_settings(client)).places) == {"private.csv row 2"}


def test_image_is_named_by_its_file(client):
    files = [client / "photos" / name / "1.png" for name in ("bad", "good")]
    for file in files:
        file.parent.mkdir(parents=True)
    Image.fromarray(np.zeros((4, 4), np.uint8)).save(files[0])
    shutil.copy(*files)
    configure(client, data={"path": "photos", "input_type": "image"})
    assert read_samples(client, load_settings(client)).places == list(map(str, files))


@pytest.mark.slow
def test_texts_in_html_are_trained_on_as_text_but_known_to_the_budget_as_they_are_stored(client):
    rows = reviews(50, "a")
    pages = [f"<p>{text}</p>" for text, _ in rows]
    write_csv(client / "private.csv", [(f"<p>{text}</p>", label) for text, label in rows])
    approve(client, job := submit(client.parents[1]))
    stored = client / "state" / job.id / "0/private.jsonl"
    assert list(Samples.read(stored).inputs) == [text for text, _ in rows]
    assert read_keys(stored) == pages == read_samples(client, load_settings(client)).keys[:50]
