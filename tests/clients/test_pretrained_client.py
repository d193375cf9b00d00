"""Tests for clients with a pretrained teacher."""

import sys
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest

from clients.client import load_client
from fedkd._utils.files import read_json, write_json
from fedkd._utils.json_lines import read_rows
from fedkd.errors import PolicyError
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.policy import write_policy
from fedkd.federation.protocol.messages import parse_release
from fedkd.federation.run_directory import RunDirectory
from server.release_store import PublicSet
from server.steps.prediction_store import PredictionStore
from tests.clients.conftest import SendRequest
from tests.errors import assert_refused

SetTeacher = Callable[..., None]


@pytest.fixture
def set_teacher(run_dir: RunDirectory) -> SetTeacher:
    """A function that replaces the first client's teacher configuration."""

    def change(**teacher: Any) -> None:
        file = run_dir.client(0) / "client.json"
        write_json(file, read_json(file) | {"teacher": teacher})

    return change


@pytest.fixture
def teacher_texts(
    run_dir: RunDirectory, set_teacher: SetTeacher, monkeypatch: pytest.MonkeyPatch
) -> Iterator[list[str]]:
    """Set up a function that abstains on every second text of the first chunk; yield all texts."""
    texts = read_rows(run_dir.public / "transfer.jsonl")["text"]
    class_names = load_client(run_dir.client(0)).config.class_names
    (run_dir.root / "partial_teacher.py").write_text(
        "import numpy as np\n"
        f"ROW = np.eye({len(class_names)})[0]\n"
        f"def predict(texts): return [ROW * (text not in {texts[1:50:2]}) for text in texts]\n"
    )
    monkeypatch.syspath_prepend(run_dir.root)
    set_teacher(model="callable", function="partial_teacher:predict", class_names=class_names)
    yield texts
    sys.modules.pop("partial_teacher", None)


def test_missing_predictions_are_masked_as_abstentions_on_the_server(
    run_dir: RunDirectory, teacher_texts: list[str], send_request: SendRequest
) -> None:
    config = load_client(run_dir.client(0)).config
    content = send_request("predict_transfer", "predict")
    release = parse_release(content, "predict")
    assert release.arrays["probs"][:, 0].tolist() == [1.0, 0.0] * 25
    store = PredictionStore(
        run_dir.transfer_predictions,
        PublicSet("transfer", teacher_texts, 50),
        release.label_id,
        len(config.class_names),
    )
    store.check(config.name, release, (0, 50))
    store.add(config.name, release, (0, 50))
    predictions = store.load_predictions({config.name: 1})
    assert predictions.mask is not None
    assert predictions.mask[0, :50].tolist() == [True, False] * 25
    assert store.count_abstentions(config.name) == 25


@pytest.mark.parametrize(
    ("mechanism", "absent"),
    [({"name": "hard-labels"}, 25), ({"name": "noisy-label", "noise_scale": 1.0}, 0)],
    ids=["without DP", "with DP"],
)
@pytest.mark.usefixtures("hard_labels", "noisy_label")
def test_dp_mechanism_hides_which_predictions_are_missing(
    mechanism: dict[str, Any],
    absent: int,
    run_dir: RunDirectory,
    teacher_texts: list[str],
    send_request: SendRequest,
) -> None:
    write_policy(run_dir.client(0), PrivacyPolicy(mechanism=mechanism))
    probs = np.asarray(
        parse_release(send_request("predict_transfer", "a"), "a").arrays["probs"], np.float64
    )
    assert int((~probs.any(axis=1)).sum()) == absent


def test_edited_function_changes_the_predictions_only_with_a_new_code_version(
    run_dir: RunDirectory, teacher_texts: list[str], send_request: SendRequest
) -> None:
    first = parse_release(send_request("predict_transfer", "a"), "a").arrays["probs"]
    file = run_dir.root / "partial_teacher.py"
    file.write_text(file.read_text() + "ROW = ROW[::-1]\n")
    del sys.modules["partial_teacher"]
    assert np.array_equal(
        parse_release(send_request("predict_transfer", "a"), "a").arrays["probs"], first
    )
    config = run_dir.client(0) / "client.json"
    write_json(config, read_json(config) | {"code_version": "edited"})
    assert np.array_equal(
        parse_release(send_request("predict_transfer", "b"), "b").arrays["probs"], first[:, ::-1]
    )


def test_dp_sgd_is_refused_for_a_pretrained_teacher(
    run_dir: RunDirectory, teacher_texts: list[str], send_request: SendRequest
) -> None:
    write_policy(run_dir.client(0), PrivacyPolicy(mechanism={"name": "dp-sgd"}, epsilon=3))
    assert_refused(send_request("train"), PolicyError, key="mechanism")


def test_pretrained_client_reports_configured_training_size_or_zero(
    run_dir: RunDirectory, teacher_texts: list[str], set_teacher: SetTeacher
) -> None:
    client = load_client(run_dir.client(0))
    assert client.describe()["num_samples"] == 0 and client.num_samples > 0
    set_teacher(**client.config.teacher.settings, num_train_samples=500)
    assert load_client(run_dir.client(0)).describe()["num_samples"] == 500


def test_pretrained_client_keeps_its_size_private_if_the_schema_gives_the_transfer_set(
    run_dir: RunDirectory, teacher_texts: list[str]
) -> None:
    file = run_dir.client(0) / "client.json"
    write_json(file, read_json(file) | {"sampling": {"num_samples": 10, "statistic": ""}})
    client = load_client(run_dir.client(0))
    assert client.describe()["num_samples"] == 0 and client.num_samples > 0
