"""A student that reads both words and a frozen encoder, on every route."""

import ast
import shutil
import tomllib
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
from safetensors.numpy import save_file
from scipy.special import softmax
from sklearn.discriminant_analysis import LinearDiscriminantAnalysis
from tokenizers import Tokenizer, models, pre_tokenizers

import fedkd
from fedkd._utils.files import read_arrays, read_json, write_json
from fedkd.app.audit.run import audit_seed
from fedkd.app.deploy.approval.decisions import approve_job, receive_job, review_job
from fedkd.app.deploy.approval.job_checks import check_student_loads
from fedkd.app.scenario.load import parse_scenario
from fedkd.calibration import Calibration
from fedkd.errors import ArgumentError, ModelError, ReleaseError, ScenarioError
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.models.coverage.suggestion import MULTILINGUAL
from fedkd.models.hf.readability import readable_fractions
from fedkd.models.hf.sentence_encoder import TokenizerInfo
from fedkd.models.onnx_export import export_onnx
from fedkd.models.output_calibration import fold_calibration
from fedkd.models.safe_load import load_untrusted_weights, pack_weights
from fedkd.models.serialization import read_weights, write_weights
from fedkd.models.training.trainer import predict_logits
from tests.app.deploy.federation import allow, set_policy
from tests.app.deploy.fetching import download
from tests.app.deploy.jobs import run_job, submit
from tests.app.deploy.reviews import THINGS, configure, deploy_reviews
from tests.errors import raises

# Each text has a rare word of its own, without a shared stem. Only the encoder knows its class.
RARE = [
    "".join(word) for word in np.random.default_rng(0).choice([*"αβγδεζηθικλμνξπρστυφ"], (400, 6))
]
LABELS = np.array(["bad", "good"] * 200)
TEXTS = [f"{THINGS[i // 2 % 12]} {THINGS[i // 24 % 12]} {word}" for i, word in enumerate(RARE)]
ROWS = pd.DataFrame({"text": TEXTS, "label": LABELS})
SITES = [ROWS[start : start + 100] for start in (0, 100, 200)]
TEST = ROWS[300:]
WORDS = ["[UNK]", "text", *THINGS, *RARE]  # A client tests a download's encoder on "text".
VECTORS = np.random.default_rng(1).normal(size=(len(WORDS), 16)).astype(np.float32)
VECTORS[-len(RARE) :, 0] += np.where(LABELS == "good", 4, -4)
SCENARIO = {"name": "combined", "clients": {"count": 3}}
BRIEF = {
    "data.transfer.max_samples": 50,
    "algorithm.rounds": 2,
    "teacher.max_steps": 2,
    "student.max_steps": 2,
    "run.baselines": False,
}


def write_encoder(folder: Path) -> str:
    write_json(folder / "config.json", {"model_type": "model2vec"})
    tokenizer = Tokenizer(models.WordLevel({w: i for i, w in enumerate(WORDS)}, unk_token="[UNK]"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.save(str(folder / "tokenizer.json"))
    save_file({"embeddings": VECTORS}, folder / "model.safetensors")
    return str(folder)


def fit(folder: Path, encoder: str | None, sites=SITES, **overrides):
    student = {"student.encoder": encoder} if encoder else {}
    settings = BRIEF | student | {"run.output_dir": str(folder / "runs")} | overrides
    return fedkd.fit(sites, label="label", text="text", overrides=settings, progress=False)


def accuracy(student) -> float:
    return student.score(TEST["text"].tolist(), TEST["label"])


@pytest.fixture(scope="module")
def encoder(tmp_path_factory) -> str:
    return write_encoder(tmp_path_factory.mktemp("encoder"))


@pytest.fixture(scope="module")
def result(tmp_path_factory, encoder):
    return fit(tmp_path_factory.mktemp("run"), encoder, **{"clients.evaluate_student": True})


@pytest.mark.slow
def test_student_is_the_mean_of_the_plain_student_and_a_discriminant(result, tmp_path):
    plain = fit(tmp_path, None, **{"clients.evaluate_student": True})
    texts = TEST["text"].tolist()
    model = result.student.model
    words = predict_logits(plain.student.model, texts)
    head = predict_logits(model.head, texts)
    np.testing.assert_allclose(predict_logits(model, texts), (words + head) / 2, atol=1e-4)
    assert accuracy(plain.student) < 0.7
    assert accuracy(result.student) > 0.95

    vectors = np.array([VECTORS[[WORDS.index(w) for w in t.split()]].mean(axis=0) for t in TEXTS])
    oracle = LinearDiscriminantAnalysis().fit(vectors[:300], LABELS[:300])
    log_odds = np.diff(result.student.predict_log_proba(texts)).ravel()
    assert np.corrcoef(oracle.decision_function(vectors[300:]), log_odds)[0, 1] > 0.9


@pytest.mark.slow
def test_line_that_rare_words_recommends_ends_that_warning(tmp_path, encoder):
    ROWS.to_csv(tmp_path / "rows.csv", index=False)
    values = SCENARIO | {"data": {"source": str(tmp_path / "rows.csv")}}

    def rare_words(tables):
        warnings = fedkd.plan(parse_scenario(values | tables)).warnings
        return [warning for warning in warnings if warning.code == "rare_words"]

    (warning,) = rare_words({})
    line, argument = warning.replace(MULTILINGUAL, encoder).split("`")[1:4:2]
    assert not rare_words(tomllib.loads(f"[student]\nmodel = 'bow'\n{line}"))
    assert not rare_words({"student": ast.literal_eval(argument.removeprefix("student="))})


def test_reported_scores_are_those_of_the_saved_student(result):
    run = result.seeds[0]
    scores = read_json(run.result)
    ((key, own),) = scores["methods"].items()
    expected = result.student.output_probabilities(list(run.public_inputs("test")))
    stored = read_arrays(run.student(key) / "predictions.npz")["test"]
    np.testing.assert_allclose(stored, expected, atol=1e-5)
    assert own["accuracy"] > 0.95
    for index in range(len(SITES)):
        assert read_json(run.client(index) / "student.json")["student"]["accuracy"] > 0.9


def test_clients_accept_no_head_in_a_round(result, tmp_path):
    run = result.seeds[0]
    received = list(run.client(0).glob("inputs/**/student/model.safetensors"))
    assert received
    assert not [*run.root.glob("clients/*/inputs/**/encoder_head")]
    template = shutil.copytree(received[0].parent, tmp_path / "student")
    names = ("weight", "features.buckets", "features.idf")
    load_untrusted_weights(template, pack_weights(received[0].parent), names)
    with raises(ReleaseError, code="tensor_names"):
        load_untrusted_weights(template, pack_weights(run.main_student), names)


@pytest.mark.slow
def test_saved_and_personalized_students_need_neither_run_nor_encoder(result, encoder, tmp_path):
    texts = TEST["text"].tolist()
    site = fedkd.personalize(result.student, SITES[0]["text"].tolist(), SITES[0]["label"])
    for name, student in {"global": result.student, "site": site}.items():
        for _ in range(2):  # A second save replaces the first.
            student.save(tmp_path / name)
        assert not any(encoder in file.read_text() for file in tmp_path.rglob("fedkd.json"))
        moved = (tmp_path / name).rename(tmp_path / f"moved-{name}")
        loaded = fedkd.load_student(moved)
        np.testing.assert_allclose(loaded(texts), student(texts), atol=1e-6)
        assert accuracy(loaded) > 0.9
    with raises(ModelError, key="student"):
        export_onnx(tmp_path / "moved-global", tmp_path / "model.onnx")


def test_export_offers_only_the_bound_that_it_accepts(result, tmp_path):
    with raises(ArgumentError, key="bounded") as caught:
        result.export_job(tmp_path / "job")
    assert "bounded=False" in caught.value.hint and "True" not in caught.value.hint
    result.export_job(tmp_path / "job", bounded=False)


def test_calibration_reaches_both_parts(result):
    model = fedkd.load_student(result.seeds[0].main_student).model
    texts = [*TEST["text"][:20], "lamp unknown words"]
    expected = softmax(predict_logits(model, texts) / 3 + [0, 1], axis=1)
    calibrated = fold_calibration(model, Calibration(3.0, (0.0, 1.0)))
    np.testing.assert_allclose(softmax(predict_logits(calibrated, texts), 1), expected, atol=1e-5)


def test_words_alone_decide_a_text_that_the_encoder_cannot_read(result):
    model = result.student.model
    texts = [f"{RARE[0]} в другом языке совсем", ""]
    np.testing.assert_array_equal(predict_logits(model, texts), predict_logits(model.words, texts))


def test_unknown_tokens_and_spelled_out_words_are_not_readable():
    pieces = ["[UNK]", "the", "garden", "##keeper", "z", "##u", "20", "##24"]
    vocabulary = {piece: i for i, piece in enumerate([*pieces, *map(str, range(3000, 4000))])}
    tokenizer = Tokenizer(models.WordPiece(vocabulary, unk_token="[UNK]"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    info = TokenizerInfo(tokenizer.to_str(), unk_token_id=0, num_special_tokens=0)
    texts = ["the gardenkeeper 2024", "the zuu", "the 花园", ""]
    assert readable_fractions(info, texts).tolist() == [1, 0.25, 0.5, 0]


@pytest.mark.slow
def test_audit_attacks_the_encoders_statistics(tmp_path, encoder):
    result = fit(tmp_path, encoder, [ROWS[:300], TEST], **{"algorithm.rounds": 1})
    attacks = audit_seed(result.seeds[0], 50).pooled
    assert {"encoder-class-sums", "encoder-second-moments", "class-sums"} <= attacks.keys()


@pytest.mark.slow
@pytest.mark.parametrize(
    "route", ["masks", "public texts", "server data", "baselines", "consensus"]
)
def test_other_routes_learn_the_rare_words(tmp_path, encoder, route):
    TEST[:60].to_csv(tmp_path / "other.csv", index=False)
    overrides = {
        "masks": {"privacy.secure_aggregation": True, "clients.evaluate_student": True},
        "public texts": {"data.transfer.source": str(tmp_path / "other.csv")},
        "server data": {"server.source": str(tmp_path / "other.csv")},
        "consensus": {"algorithm.name": "consensus"},
        "baselines": {"run.baselines": True},
    }
    result = fit(tmp_path, encoder, **overrides[route])
    assert accuracy(result.student) > 0.95
    if route == "baselines":
        assert read_json(result.seeds[0].result)["baselines"]["centralized"]["accuracy"] > 0.9


@pytest.mark.parametrize(
    ("tables", "key"),
    [
        ({"privacy": {"epsilon": 3}}, "student.encoder"),
        ({"algorithm": {"name": "fd"}}, "student.encoder"),
        ({"teacher": {"model": "bow", "encoder": "x"}}, "teacher.encoder"),
        (
            {"student": {}, "privacy": {"statistics": [{"name": "encoder_statistics"}]}},
            "privacy.statistics",
        ),
    ],
)
def test_unsupported_settings_are_refused_by_their_key(encoder, tables, key):
    values = SCENARIO | {"data": {"source": "generated:moods"}, "student": {"encoder": encoder}}
    with pytest.raises(ScenarioError) as caught:
        fedkd.plan(parse_scenario(values | tables))
    assert key in {error.key for error in caught.value.flatten()}


@pytest.mark.slow
def test_pairs_a_missing_encoder_and_distill_are_refused(tmp_path, encoder):
    with raises(ModelError, key="student.encoder"):
        fit(tmp_path, str(tmp_path / "missing"))
    with raises(ArgumentError, key="student.encoder"):
        fedkd.distill([np.eye(2)], TEXTS[:2], student={"encoder": encoder})
    ROWS.assign(other=TEXTS[::-1]).to_csv(tmp_path / "pairs.csv", index=False)
    data = {"source": str(tmp_path / "pairs.csv"), "input_type": "pair"}
    data |= {"input_columns": ["text", "other"], "transfer": {"from": "train", "max_samples": 50}}
    with raises(ModelError, key="student.encoder", code="wrong_input_type"):
        fedkd.plan(parse_scenario(SCENARIO | {"data": data, "student": {"encoder": encoder}}))


@pytest.mark.slow
@pytest.mark.parametrize("is_masked", [False, True])
def test_deployed_sites_check_consent_to_evaluate_and_fetch(tmp_path, is_masked):
    root = tmp_path / "deployment"
    entries = ("anchored_rounds", "validation", "student_evaluation")
    client = deploy_reviews(root, allow("exact_statistics", *entries), "abc")
    for name, rows in zip("abc", SITES, strict=True):
        site = root / "clients" / name
        rows[:80].to_csv(site / "private.csv", index=False)
        rows[80:].to_csv(site / "test.csv", index=False)
        data = {"path": "private.csv", "test": "test.csv", "num_samples": 80}
        configure(site, data=data | {"class_names": ["bad", "good"]})
    if not is_masked:  # This site declines all statistics.
        set_policy(root / "clients/c", allow(*entries))
    write_encoder(root / "server/encoder")
    with (root / "server/scenario.toml").open("a") as scenario:
        scenario.write("student.encoder = 'encoder'\n")
    job = submit(
        root,
        "data={transfer={from='synthetic', max_samples=50}}",
        "algorithm={rounds=2, bounded=false}",
        f"privacy.secure_aggregation={str(is_masked).lower()}",
    )
    receive_job(client, job.to_bytes())
    with raises(ModelError, key="student.encoder"):
        approve_job(client, job.id)
    for name in "abc":
        write_encoder(root / "clients" / name / "encoder")
    write_weights(client / "encoder", {k: -v for k, v in read_weights(client / "encoder").items()})
    with raises(ModelError, key="student.encoder", code="other_revision"):
        approve_job(client, job.id)
    write_encoder(client / "encoder")
    reviewed = (getattr(line, "details", {}).get("kind") for line in review_job(client, job.id))
    assert "encoder_statistics" in reviewed

    run = run_job(root, job)
    assert read_json(run.result)["client_evaluation"]["scores"]["num_samples"] == 60
    senders = read_arrays(run.statistic("encoder_statistics"))["_clients"].tolist()
    assert senders == [*("abc" if is_masked else "ab")]
    assert "encoder_statistics" in {e["kind"] for e in read_ledger(client / "state/ledger.jsonl")}
    (student,) = download(client, run)
    assert accuracy(fedkd.load_student(student)) > 0.95

    forged = run.main_student / "encoder_head/sentence_modules/0_StaticEmbedding"
    write_weights(forged, {name: -weight for name, weight in read_weights(forged).items()})
    with raises(ReleaseError, code="unapproved_student"):
        download(root / "clients/b", run)


@pytest.mark.parametrize("name", ["student", "state/students/1"])
def test_site_refuses_an_encoder_that_a_later_job_could_replace(tmp_path, name):
    write_encoder(tmp_path / name)
    scenario = parse_scenario(
        SCENARIO | {"data": {"source": "a.csv"}, "student": {"encoder": name}}
    )
    with raises(ModelError, key="student.encoder", code="replaceable_model"):
        check_student_loads(SimpleNamespace(checkpoints={}), scenario, tmp_path)
