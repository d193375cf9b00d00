"""In every entry point, a teacher answers as it does alone, and a function gets no private row."""

import io
import random
from functools import partial
from pathlib import Path

import joblib
import numpy as np
import pandas as pd
import pytest
import tomli_w
from lightgbm import LGBMClassifier
from sklearn.compose import make_column_transformer
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler
from transformers import pipeline
from typer.testing import CliRunner

import fedkd
from fedkd._utils.files import read_json
from fedkd.app.cli.app import app
from fedkd.data.types.storage import fingerprint
from fedkd.errors import ModelError
from fedkd.federation.protocol.release import ARRAYS
from fedkd.models.teachers import base
from tests.app.deploy.coordinator import ask
from tests.app.deploy.jobs import approve, review, run_job, submit
from tests.app.deploy.reviews import configure, deploy_reviews, reviews
from tests.errors import raises
from tests.tiny_bert import write_tiny_bert

BRIEF = {"run.baselines": False, "student.epochs": 1, "data.transfer.num_augmented": 0}
FIT = {"share": "probabilities", "n_jobs": 1, "progress": False}
SEEN = []


@pytest.fixture(autouse=True)
def _in_temporary_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    SEEN.clear()


@pytest.fixture
def answers(monkeypatch):
    """The probabilities that each client's teacher gives for public samples, with those samples."""
    found = []

    def record(teacher, inputs, class_names, private):
        probs, mass = base.query_teacher(teacher, inputs, class_names, private=private)
        found.extend([] if private else [(inputs, probs)])
        return probs, mass

    monkeypatch.setattr("clients.teachers.pretrained.query_teacher", record)
    return found


def make_tables(seed):
    """Return a function that draws rows, in spellings and dtypes that depend on the seed."""
    rng = np.random.default_rng(seed)
    choose = random.Random(seed).choice
    pad = choose([" ", ""])
    plans = [pad + name for name in ("Basic", "plus", "trial")] + [choose(["None", "NA", "?"])]
    headings = {"plan": choose([" plan", "PLAN"]), "age": choose(["age ", "age"])}
    dtype = choose(["category", "str", "object"])

    def draw(size):
        codes = rng.integers(4, size=(2, size))
        rows = pd.DataFrame({"x": rng.normal(size=size), "age": rng.integers(18, 80, size)})
        rows["plan"] = pd.Series(np.array(plans)[codes[0]]).astype(dtype)
        rows["zone"] = pd.Categorical(10 * codes[1], [30, 20, 10, 0])
        rows["row_id"] = rng.permutation(10**6)[:size]
        score = rows.x + 2 * (codes[0] % 3 == 0) - (codes[1] == 1)
        return rows.rename(columns=headings).assign(label=np.where(score > 0.5, "yes", "no"))

    return draw, headings["plan"]


def fit_teachers(draw, plan):
    """Return four sites, their teachers, and how each teacher would predict a table by itself."""
    sites = [draw(80) for _ in range(4)]
    sites[3] = sites[3].iloc[:, ::-1]
    x = [site.drop(columns="label") for site in sites]
    encoder = make_pipeline(SimpleImputer(strategy="most_frequent"), OneHotEncoder())
    columns = make_column_transformer((encoder, [plan]), (StandardScaler(), ["x", "row_id"]))
    steps = make_pipeline(columns, LogisticRegression()).fit(x[0], sites[0].label)
    sites[1][plan] = x[1][plan] = x[1][plan].astype("category")
    options = {"n_estimators": 9, "min_child_samples": 3, "min_data_per_group": 3, "verbose": -1}
    boosted = LGBMClassifier(n_jobs=1, **options).fit(x[1], (sites[1].label == "yes") * 1)

    def function(rows):
        return (rows[plan].astype(str).str.len() + rows.zone.cat.codes + rows.row_id % 2) / 12

    on_array = make_pipeline(
        make_column_transformer((OneHotEncoder(), [2]), (StandardScaler(), [3, 4])),
        LogisticRegression(),
    ).fit(x[3].to_numpy(), sites[3].label)
    alone = [
        lambda rows: steps.predict_proba(rows)[:, 1],
        lambda rows: boosted.predict_proba(rows.astype({plan: "category"}))[:, 1],
        function,
        lambda rows: on_array.predict_proba(rows.iloc[:, ::-1].to_numpy())[:, 1],
    ]
    return sites, [steps, boosted, function, on_array], alone


def in_order_of(inputs, public):
    return public.set_index("x", drop=False).loc[inputs.arrays()["x"]]


@pytest.mark.parametrize("seed", [0, *(pytest.param(s, marks=pytest.mark.slow) for s in (1, 2))])
def test_teachers_of_a_table_answer_as_they_do_on_the_users_frame(seed, answers):
    draw, plan = make_tables(seed)
    sites, teachers, alone = fit_teachers(draw, plan)
    public = draw(60).drop(columns="label")
    result = fedkd.fit(sites, "label", teachers=teachers, public=public, overrides=BRIEF, **FIT)
    assert list(result.student.classes_) == ["no", "yes"] and len(answers) == 4
    for (inputs, probs), own in zip(answers, alone, strict=True):
        np.testing.assert_allclose(probs[:, 1], own(in_order_of(inputs, public)), atol=1e-9)

    options = {"class_names": ["no", "yes"], "prior_strength": 0, "epochs": 1}
    options |= {"input_column": ["x", plan, "zone"]}
    for teacher, own in zip(teachers[:3], alone, strict=False):
        maps = {0: {0: "no", 1: "yes"} if teacher is teachers[1] else {}}
        soft_labels = fedkd.distill([teacher], public, label_maps=maps, **options).soft_labels
        np.testing.assert_allclose(soft_labels[:, 1], own(public), atol=1e-4)


@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_saved_teachers_get_their_own_categories_from_files(seed, answers):
    draw, plan = make_tables(seed)
    sites, teachers, alone = fit_teachers(draw, plan)
    public = draw(60).drop(columns="label")
    public.to_csv("public.csv", index=False)
    for index in range(2):
        sites[index].to_csv(f"{index}.csv", index=False)
        joblib.dump(teachers[index], f"{index}.joblib")
    sites[2].to_csv("2.csv", index=False)

    def function(rows):
        return rows[plan].fillna("?").str.len() / 9

    alone[2] = lambda rows: function(pd.read_csv(io.StringIO(rows.to_csv())))
    files = {"teachers": ["0.joblib", "1.joblib", function], "public": "public.csv"}
    fedkd.fit(["0.csv", "1.csv", "2.csv"], "label", overrides=BRIEF, **files, **FIT)
    for (inputs, probs), own in zip(answers, alone[:3], strict=True):
        np.testing.assert_allclose(probs[:, 1], own(in_order_of(inputs, public)), atol=1e-9)


def recording(rows):
    SEEN.append(rows)
    return np.full(len(rows), 0.5) + np.arange(len(rows)) % 2 / 4


@pytest.mark.slow
def test_generated_rows_are_written_as_at_the_site_and_have_no_private_id():
    draw, plan = make_tables(1)
    site = draw(200).assign(x=lambda rows: rows.x.abs().mask(rows.index % 9 == 0, 99999))
    settings = {"run.baselines": False, "student.epochs": 1, "data.transfer.max_samples": 300}
    fedkd.fit([site[:100], site[100:]], "label", teachers=recording, overrides=settings, n_jobs=1)
    rows = pd.concat(SEEN)
    assert len(rows) >= 300 and rows.notna().all(axis=None)
    assert list(rows) == list(site.drop(columns=["row_id", "label"]))
    assert rows.dtypes.equals(site[list(rows)].dtypes) and set(rows[plan]) == set(site[plan])


def test_unfitted_pipeline_gets_the_users_headings_and_spellings():
    draw, plan = make_tables(1)
    site = draw(160)
    encoder = OneHotEncoder(categories=[sorted(set(site[plan]))], handle_unknown="warn")
    steps = make_pipeline(make_column_transformer((encoder, [plan])), LogisticRegression())
    public = draw(60).drop(columns="label")
    fedkd.fit([site], "label", teachers=steps, public=public, overrides=BRIEF, **FIT)
    (teacher,) = Path().glob("runs/**/clients/*/predictions/transfer-*.npy")
    assert len(np.unique(np.load(teacher)[:, 1])) == 4


TEXTS = [
    f"{pad}a {word}<br />price {i}{pad}"
    for i, (pad, word) in enumerate([(" ", "low"), ("", "high")] * 30)
]


def by_length(texts):
    SEEN.extend(texts)
    return [{"bad": len(text) / 100, "good": 1 - len(text) / 100} for text in texts]


@pytest.mark.parametrize("entry_point", ["fit", "run"])
def test_teachers_of_texts_get_them_unstripped(entry_point, answers):
    classifier = pipeline("text-classification", str(write_tiny_bert(Path("model"), TEXTS)))
    classifier.model.config.id2label = {0: "bad", 1: "good"}
    teachers = [by_length, classifier]
    if entry_point == "fit":
        sites = [pd.DataFrame(reviews(20, name), columns=["text", "label"]) for name in "ab"]
        fedkd.fit(sites, teachers=teachers, public=TEXTS, overrides=BRIEF, **FIT)
    else:
        data = {"source": pd.DataFrame({"text": TEXTS}), "labeled": False}
        fedkd.run({"data": data, "clients.count": 2}, BRIEF, teachers=teachers)
    assert sorted(SEEN) == sorted(TEXTS)
    texts = [TEXTS[int(text.split()[-1])] for text in answers[0][0]]
    scores = [
        {item["label"]: item["score"] for item in row} for row in classifier(texts, top_k=None)
    ]
    for (_, probs), own in zip(answers, [by_length(texts), scores], strict=True):
        np.testing.assert_allclose(probs, pd.DataFrame(own)[["bad", "good"]], atol=1e-6)


def write_scenario(**teacher):
    for name in ("a", "b", "public"):
        pd.DataFrame(reviews(60, name), columns=["text", "label"]).to_csv(
            f"{name}.csv", index=False
        )
    data = {"source": ["a.csv", "b.csv"], "transfer": {"source": "public.csv"}}
    teacher = {"model": "callable", "function": f"{__name__}:by_length"} | teacher
    clients = {"count": 2, "partition": {"by": "source"}}
    return {"name": "s", "data": data, "teacher": teacher, "clients": clients}, {
        text for text, _ in reviews(60, "public")
    }


@pytest.mark.parametrize("is_allowed", [False, True])
def test_preview_asks_a_function_about_a_few_public_samples(is_allowed):
    scenario, public = write_scenario(private_samples=is_allowed)
    plan = fedkd.plan(scenario)
    assert 0 < len(SEEN) <= 4 and public >= set(SEEN)
    assert any(getattr(w, "code", "") == "unchecked_teacher" for w in plan.warnings) != is_allowed
    Path("s.toml").write_text(tomli_w.dumps(scenario))
    assert CliRunner().invoke(app, ["check", "s.toml"]).exit_code == 0
    assert 4 < len(SEEN) <= 8 and public >= set(SEEN)


@pytest.mark.parametrize(
    "settings",
    [{}, pytest.param({"seeds": [0, 1]}, marks=pytest.mark.slow)],
)
def test_run_shows_a_function_each_public_sample_once_and_no_other(settings):
    scenario, public = write_scenario()
    methods = {"method": ["knot", "kd"], "student.epochs": 1, "run.baselines": True}
    fedkd.run(scenario, methods | settings)
    assert sorted(SEEN) == sorted(public)


@pytest.mark.slow
def test_one_setting_lets_a_function_be_scored():
    scenario, public = write_scenario(private_samples=True)
    result = fedkd.run(scenario, {"student.epochs": 1, "run.baselines": True})
    assert set(SEEN) > public and result.sites.own.notna().all()


def test_deployed_site_gives_a_function_only_the_jobs_own_texts(tmp_path):
    client = deploy_reviews(tmp_path / "d")
    pd.DataFrame({"text": TEXTS}).to_csv(tmp_path / "d/server/public.csv", index=False)
    configure(client, teacher={"model": "callable", "function": f"{__name__}:by_length"})
    brought = "teacher={model='frozen'}"
    assert "unchecked_teacher" in {getattr(line, "code", "") for line in review(client, brought)}
    approve(client, job := submit(client.parents[1], brought))
    run_job(client.parents[1], job)
    assert set(SEEN) == set(TEXTS)
    transfer = job.public[0].transfer
    reply = ask(client, job.runs[0], "predict_transfer", transfer_id=fingerprint(transfer))
    own = by_length([TEXTS[int(text.split()[-1])] for text in transfer[:50]])
    np.testing.assert_allclose(reply[ARRAYS]["probs"].numpy(), pd.DataFrame(own), atol=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("labels", [[0, 1, 3], ["b", "c", "a"]])
def test_renumbered_classes_are_matched_with_the_sites_labels(labels):
    rng = np.random.default_rng(0)
    codes = np.arange(120) % 3
    x = pd.DataFrame(4 * np.eye(3)[codes] + rng.normal(size=(120, 3)), columns=list("uvw"))
    sites = [x[:60].assign(label=np.array(labels)[codes[:60]]), x[60:90].assign(label=labels[0])]
    sites[1].loc[::2, "label"] = 2 if labels[0] == 0 else "d"
    model = LogisticRegression().fit(x[:60], codes[:60])
    start = partial(fedkd.fit, sites, "label", public=x[90:], overrides=BRIEF, **FIT)
    start(teachers=[model, "mlp"])
    (site,) = Path().glob("runs/**/site.json")
    assert read_json(site)["numbering"] == list(map(str, labels))
    with raises(ModelError, code="renumbered_classes" if labels[0] == 0 else "unmapped_classes"):
        start(
            teachers=[lambda rows: pd.DataFrame(model.predict_proba(rows), columns=[*"012"]), "mlp"]
        )
