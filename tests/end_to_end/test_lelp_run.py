"""End-to-end tests of LELP (subclass distillation) and embedding-based methods."""

from pathlib import Path

import numpy as np
import pytest
from flwr.app import Message

from clients.client import load_client
from clients.step_runner import serve_step
from fedkd._utils import plugins
from fedkd._utils.files import read_json
from fedkd._utils.json_lines import read_jsonl, read_rows
from fedkd.app.run.runner import run_scenario
from fedkd.app.run.student_predictions import predict_arguments
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.load import load_scenario
from fedkd.data.types.storage import fingerprint
from fedkd.errors import ReleaseError
from fedkd.federation._flower.serde import decode_content
from fedkd.federation.privacy.ledger import comparable_fields
from fedkd.federation.protocol.messages import parse_release, parse_request
from fedkd.losses.subclass.assignment import SubclassConfig
from fedkd.methods.subclass_query import describe_query, query_name
from fedkd.models import saved_classifier
from fedkd.models.training import trainer
from fedkd.models.training.embeddings import embed, head_weights
from tests.end_to_end.small import Recorder, run, small
from tests.errors import codes
from tests.methods.extra import PLUGIN
from tests.wire import expand, expand_bytes

# Each test compares several runs.
pytestmark = pytest.mark.slow

BOW = {"model": "bow", "hidden_size": 16, "epochs": 3}
METHODS = [
    {"name": "kd", "temperature": 4},
    {"name": "lelp", "num_subclasses": 3, "splitter": "pca"},
    {
        "name": "lelp",
        "num_subclasses": 3,
        "splitter": "pca",
        "temperature": 4,
        "display_name": "b",
    },
    {"name": "embedding-distillation"},
]
FOLLOW_UP_FIELDS = {
    "request_id",
    "attempt",
    "limit",
    "rejected",
    "step",
    "start",
    "stop",
    "transfer_id",
    "input",
    "input_round",
    "block",
    "size",
    "sha256",
}


FOLLOW_UPS = ("subclasses_", "embeddings_")


def lelp_scenario(out: Path, **changes):
    values = {"teacher": BOW, "student": BOW, "method": METHODS, "labels": {"geometry": "onehot"}}
    return small(out, public=True, **(values | changes))


@pytest.fixture(scope="module")
def traffic(tmp_path_factory):
    recorder = Recorder()
    finished = run_scenario(lelp_scenario(tmp_path_factory.mktemp("lelp")), on_message=recorder)
    return finished.seeds[0], recorder.messages


def test_each_lelp_variant_trains_a_usable_student(traffic):
    folder, _ = traffic
    result = read_json(folder.result)
    expected = {"kd/4", "lelp/pca", "b", "embedding-distillation"}
    assert set(result["methods"]) == expected
    for key in expected:
        probs = trainer.predict_proba(
            saved_classifier.load_classifier(folder.student(key)), ["the day was long"]
        )
        assert probs.shape == (1, len(result["class_names"]))
        np.testing.assert_allclose(probs.sum(), 1)
        (line,) = predict_arguments(folder.root, ["the day was long"], key)
        assert line.split()[0] in result["class_names"]


def test_lelp_replies_contain_only_requested_arrays_and_no_head_weights(traffic):
    folder, messages = traffic
    kinds = set()
    for direction, kind, _, data in messages:
        if not kind.startswith((*FOLLOW_UPS, "train.send")):
            continue
        content = expand(decode_content(data))
        if direction == "down":
            assert set(parse_request(content)) <= FOLLOW_UP_FIELDS
        elif kind == "train.send":
            assert set(content) == {"metrics"}
        else:
            identifier = str(content.config_records["release.metadata"]["request_id"])
            release = parse_release(content, identifier)
            kinds.add((release.kind, tuple(sorted(release.arrays))))
    assert kinds == {
        ("subclasses", ("subclasses",)),
        ("embeddings", ("embeddings", "probs")),
    }
    stream = b"\0".join(expand_bytes(data) for *_, data in messages)
    for index in range(4):
        client = load_client(folder.client(index))
        head = head_weights(saved_classifier.load_classifier(client.folder / "teacher"))
        assert head.astype(np.float32).tobytes()[:32] not in stream
        assert head.astype(np.float16).tobytes()[:32] not in stream


def test_released_embeddings_are_those_of_the_teacher(traffic):
    folder, _ = traffic
    client = load_client(folder.client(1))
    teacher = saved_classifier.load_classifier(client.folder / "teacher")
    texts = read_rows(folder.public / "transfer.jsonl")["text"]
    (file,) = (folder.transfer_predictions / client.config.name).glob("embeddings-*.npy")
    released = np.load(file).astype(np.float64)
    np.testing.assert_allclose(released, embed(teacher, texts), rtol=1e-3, atol=1e-4)


def test_privacy_ledgers_and_byte_counts_include_embedding_and_lelp_requests(traffic):
    folder, messages = traffic
    server = list(map(comparable_fields, folder.records("ledger")))
    files = [folder.client(i) / "ledger.jsonl" for i in range(4)]
    client_entries = [comparable_fields(entry) for file in files for entry in read_jsonl(file)]
    key = lambda entry: (entry["client"], entry["request"])  # noqa: E731
    assert sorted(server, key=key) == sorted(client_entries, key=key)
    assert {entry["kind"] for entry in client_entries} == {
        "describe",
        "train",
        "probabilities",
        "send",
        "subclasses",
        "embeddings",
        "evaluate",
    }
    descriptions = {
        entry["processing"] for entry in client_entries if entry["kind"] == "subclasses"
    }
    split = SubclassConfig(3, 0.25, "pca")
    assert descriptions == {describe_query("subclasses", split, 150)}
    total = sum(sum(direction.values()) for direction in read_json(folder.result)["bytes"].values())
    assert total == sum(len(data) for *_, data in messages)


def test_identical_embedding_and_pseudo_subclass_requests_are_sent_once(traffic):
    folder, _ = traffic
    names = sorted(
        file.name
        for file in (folder.transfer_predictions / load_client(folder.client(0)).config.name).glob(
            "*-????????????.npy"
        )
    )
    assert [name.split("-")[0] for name in names] == ["embeddings", "subclasses"]


def test_pseudo_subclass_requests_are_idempotent_and_validated(traffic):
    folder, _ = traffic
    client = load_client(folder.client(0))
    (entry,) = {
        e["request"].split("/")[0]
        for e in folder.records("ledger")
        if e["kind"] == "subclasses" and e["client"] == client.config.name
    }
    membership = np.fromfile(client.folder / "inputs/0" / entry / "arrays.bin", np.float16)
    name = query_name("subclasses", SubclassConfig(3, 0.25, "pca"), membership)
    stored = np.load(folder.transfer_predictions / client.config.name / f"{name}.npy")
    texts = read_rows(folder.public / "transfer.jsonl")["text"]
    fields = {"step": entry, "start": 0, "stop": 5, "transfer_id": fingerprint(texts)}
    for ignored in ({}, {"beta": 0.5}, {"subclasses": 0}, {"kind": "embeddings"}):
        arrays = serve_step(client, fields | ignored).arrays
        assert arrays["subclasses"].tobytes() == stored[:5].tobytes()
    for wrong in ({"step": "../x"}, {"stop": 151}, {"transfer_id": "0" * 64}):
        with pytest.raises(ReleaseError):
            serve_step(client, fields | wrong)


@pytest.mark.slow
def test_repeated_and_resumed_lelp_runs_are_bit_identical(traffic, tmp_path):
    folder, _ = traffic
    first = read_json(folder.result)["hashes"]
    again = run(lelp_scenario(tmp_path))
    assert read_json(again.result)["hashes"] == first
    for path in (again.result, again.root / "DONE"):
        path.unlink()
    requests: list[str] = []

    def tap(direction: str, message: Message, data: bytes) -> None:
        requests.append(message.metadata.message_type)

    run_scenario(lelp_scenario(tmp_path), on_message=tap)
    assert read_json(again.result)["hashes"] == first
    assert "train.step" not in requests and "train.send" not in requests


def test_lelp_run_warns_and_continues_if_a_teacher_has_no_pseudo_subclasses(tmp_path):
    scenario = lelp_scenario(
        tmp_path,
        method=[{"name": "lelp"}],
        clients={"count": 4, "partition": {"by": "domain"}, "quorum": 3},
        teacher={**BOW, "override": [{"clients": [2], "hidden_size": 0}]},
    )
    assert "missing_subclasses" in codes(run(scenario).warnings())


def test_kd_tuning_logs_candidate_with_lowest_loss(tmp_path):
    scenario = lelp_scenario(tmp_path, method=[{"name": "kd"}])
    folder = run(scenario)
    (chosen,) = [e for e in folder.records("events") if e["event"] == "chosen"]
    scores = [float(score) for score in chosen["scores"].split(", ")]
    assert len(scores) == 4 and scores[chosen["candidate"]] == min(scores)


def test_plan_estimates_upload_size_of_lelp_pseudo_subclass_probabilities(traffic, tmp_path):
    _, messages = traffic
    plan = make_plan(lelp_scenario(tmp_path))
    for node, planned in zip(
        sorted({node for _, _, node, _ in messages}), plan.clients, strict=True
    ):
        sent = sum(
            len(expand_bytes(data))
            for direction, kind, client, data in messages
            if direction == "up" and client == node and kind.startswith(("predict_", *FOLLOW_UPS))
        )
        assert abs(sent - planned.sent_bytes) <= 0.05 * sent


@pytest.mark.slow
@pytest.mark.parametrize("name", ["lelp-digits", "lelp-federated", "lelp-feature-distillation"])
def test_lelp_scenarios_run(name, tmp_path):
    file = Path(__file__).with_name("scenarios") / f"{name}.toml"
    changes = [
        f"run.output_dir={tmp_path}",
        "seeds=[0]",
        "student.max_steps=20",
        "teacher.max_steps=40",
        "data.max_samples=1000",
        "run.baselines=false",
    ]
    result = read_json(run(load_scenario(file, changes)).result)
    assert result["num_transfer"] == {"lelp-digits": 150}.get(name, 300)
    assert all(metrics["accuracy"] > 0.4 for metrics in result["methods"].values())


def test_feature_distillation_methods_fetch_embeddings_once_and_save_no_extra_layers(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(plugins, "_plugins", {})
    plugins.load_plugins([PLUGIN])
    names = ["embedding-distillation", "fitnet", "vid", "rkd", "crd"]
    scenario = lelp_scenario(
        tmp_path,
        plugins=[PLUGIN],
        method=[{"name": n, "display_name": n} for n in ["kd", *names]],
    )
    folder = run(scenario)
    assert set(read_json(folder.result)["methods"]) == {"kd", *names}
    requests = {e["request"] for e in folder.records("ledger") if e["kind"] == "embeddings"}
    assert len({request.split("/")[0] for request in requests}) == 1
    plain = saved_classifier.load_classifier(folder.student("kd")).module.state_dict()
    for name in names:
        state = saved_classifier.load_classifier(folder.student(name)).module.state_dict()
        assert {k: v.shape for k, v in state.items()} == {k: v.shape for k, v in plain.items()}
