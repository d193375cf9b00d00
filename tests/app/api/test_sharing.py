"""``public`` and ``share``: the papers' methods in one call, and what then leaves a site."""

import re
import runpy
import shlex
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedkd
from fedkd.app.scenario.load import load_scenario, load_stored_scenario, parse_scenario
from fedkd.errors import ArgumentError, FedkdError, PolicyError, ScenarioError
from fedkd.results.seed_result import read_result
from tests.errors import raises, run_cli
from tests.hub import MINILM
from tests.manual import python_blocks
from tests.tiny_bert import write_tiny_bert

EXAMPLE = Path(__file__).parents[3] / "examples/compare_methods.py"
PROBABILITIES = ["predictions", "unvalidated_rounds", "codistillation", "bias", "topic_summary"]
EMBEDDINGS = [*PROBABILITIES, "embeddings", "pretrained_embeddings"]
SITES = ["north.csv", "south.csv", "west.csv"]
# Every client names itself, its size, its type of model and its steps, and acknowledges inputs.
HANDSHAKE = {"client", "num_samples", "teacher", "student_architecture", "label_id", "steps"}
HANDSHAKE |= {"bytes", "round"}
RANGE = {"minimum": -4, "maximum": 4}
BRIEF = {"run.baselines": False, "algorithm.rounds": 2, "data.transfer.num_augmented": 0}


def reviews(size, seed):
    rng = np.random.default_rng(seed)
    stars = rng.integers(1, 4, size)
    words = [
        [f"{'abc'[s - 1]}word{i}" for i in rng.integers(0, 15, 4)]
        + [f"filler{i}" for i in rng.integers(0, 60, 5)]
        for s in stars
    ]
    return pd.DataFrame({"text": map(" ".join, words), "stars": stars})


def table(size, seed):
    values = np.random.default_rng(seed).normal(size=(size, 3)).round(3)
    return pd.DataFrame(values, columns=[*"abc"]).assign(label=(values[:, 0] > 0).astype(int))


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for seed, name in enumerate(SITES):
        reviews(80, seed).to_csv(name, index=False)
    reviews(120, 9)[["text"]].to_csv("public.csv", index=False)


def released(result):
    """Return the kinds of array, and the names of single values, in all experiments' ledgers."""
    folders = [result.seeds[0], *result.seeds[0].other_experiments()]
    entries = [entry for folder in folders for entry in folder.records("ledger")]
    values = {name for entry in entries for name in entry["metric_names"]}
    return {entry["kind"] for entry in entries if entry["arrays"]} | values - HANDSHAKE


def keys(caught):
    return [error.key for error in caught.value.flatten()]


@pytest.mark.parametrize(
    ("share", "allow", "method", "kinds"),
    [
        ("probabilities", PROBABILITIES, "knot", {"probabilities"}),
        pytest.param(
            "validation",
            [*PROBABILITIES, "anchored_rounds", "validation"],
            "knot",
            {"probabilities", "validation"},
            marks=pytest.mark.slow,
        ),
        pytest.param(
            "embeddings",
            EMBEDDINGS,
            ["lelp", "kd"],
            {"probabilities", "subclasses"},
            marks=pytest.mark.slow,
        ),
    ],
)
def test_share_gives_the_student_of_its_allow_list(share, allow, method, kinds):
    texts = pd.read_csv("public.csv").text.tolist()
    result = fedkd.fit(SITES, public=texts, share=share, method=method, overrides=BRIEF, n_jobs=1)
    assert released(result) == kinds
    added = {"probabilities": "", "validation": " and validation losses"}.get(
        share, f" and {share}"
    )
    assert f"Allowed probabilities{added} only" in " ".join(str(result).split())

    model = {"model": "bow", "hidden_size": 64 * (share == "embeddings")}
    scenario = {
        "data": {"source": SITES, "label_column": "stars", "transfer": {"source": "public.csv"}},
        "labels": {"geometry": "ordinal"},
        "privacy.allow": allow,
        "teacher": model,
        "student": model,
        "method": method,
    }
    spelled_out = fedkd.run(scenario, BRIEF | {"run.n_jobs": 1})
    np.testing.assert_array_equal(*(r.student.predict_proba(texts) for r in (result, spelled_out)))


@pytest.mark.slow
@pytest.mark.parametrize("interface", ["fit", "init"])
def test_public_rows_give_a_tables_ranges_and_categories(interface):
    for seed, name in enumerate(SITES):
        table(60, seed).assign(ward=["secretward", "open"] * 30).to_csv(name, index=False)
    public = table(90, 9).drop(columns="label").assign(ward=["open", "other"] * 45)
    public.to_csv("public.csv", index=False)
    if interface == "fit":
        result = fedkd.fit(SITES, public="public.csv", share="probabilities", overrides=BRIEF)
    else:
        run_cli("init", *SITES, "a.toml", "--public", "public.csv", "--share", "probabilities")
        result = fedkd.run("a.toml", BRIEF)
    assert result.metrics.accuracy.iloc[0] > 0.8
    assert not read_result(result.seeds[0]).has_drafted_schema
    result.student.save("student")
    assert not [file for file in Path("student").iterdir() if b"secretward" in file.read_bytes()]


@pytest.mark.slow
def test_topics_use_public_words_and_release_only_distributions():
    texts = pd.read_csv("public.csv").text
    result = fedkd.fit(SITES, public=texts, share="probabilities", topics=3, n_jobs=1)
    assert released(result) == {"probabilities"}
    assert set(result.student.vocabulary) <= set(" ".join(texts).split())
    assert "step_declined" not in read_result(result.seeds[0]).warning_codes.values()


@pytest.mark.slow
@pytest.mark.parametrize("epsilon", [None, 5])
def test_table_needs_no_public_rows(epsilon):
    schema = {"fields": [{"name": name, "type": "number", "constraints": RANGE} for name in "abc"]}
    result = fedkd.fit(
        [table(100, 0), table(100, 1)],
        share="probabilities",
        epsilon=epsilon,
        schema=schema,
        overrides={"run.baselines": False, "data.transfer.max_samples": 200},
        n_jobs=1,
    )
    assert released(result) == {"probabilities"}
    assert result.metrics.epsilon.iloc[0] <= (epsilon or np.inf)


@pytest.mark.parametrize(
    ("arguments", "error", "expected"),
    [
        ({}, PolicyError, ["share"]),
        ({"topics": 3}, PolicyError, ["share"]),
        ({"public": "public.csv", "method": ["kd", "lelp"]}, PolicyError, ["share"]),
        ({"method": "lelp"}, PolicyError, ["share", "share"]),
        (
            {"public": "public.csv", "method": "lelp", "teachers": "bow"},
            PolicyError,
            ["share", "teacher.hidden_size"],
        ),
        ({"overrides": {"privacy.allow": ["defaults"]}}, ArgumentError, ["share"]),
        ({"overrides": {"privacy": {"allow": ["predictions"]}}}, ArgumentError, ["share"]),
        (
            {"overrides": {"privacy.override": [{"clients": [0], "allow": ["validation"]}]}},
            ArgumentError,
            ["share"],
        ),
        ({"public": [], "overrides": {"data.transfer.source": "a"}}, ValueError, ["public"]),
        ({"public": "missing.csv"}, ValueError, ["public"]),
        ({"public": True}, TypeError, ["public"]),
        ({"public": SITES}, ValueError, ["public"]),
        ({"share": "probability"}, ScenarioError, ["share"]),
    ],
)
def test_refusals_come_at_once_and_name_the_arguments(arguments, error, expected):
    with pytest.raises(error) as caught:
        fedkd.fit(SITES, **{"share": "probabilities", "n_jobs": 1} | arguments)
    assert keys(caught) == expected
    assert not list(Path().glob("runs/*/*/0"))


@pytest.mark.slow
def test_check_lists_all_missing_entries_and_no_optional_one():
    data = {"source": SITES, "label_column": "stars", "transfer": {"source": "public.csv"}}
    methods = [{"name": "knot", "weights": "bias"}, "lelp"]
    with pytest.raises(PolicyError) as caught:
        fedkd.plan({"data": data, "privacy.allow": ["predictions"], "method": methods})
    assert {name for e in caught.value.flatten() for name in e.value} == {"bias", "embeddings"}

    topics = {"data": data, "privacy.allow": ["predictions"], "topics.student.num_topics": 3}
    with raises(PolicyError, key="privacy.allow.topic_summary", value=["topic_summary"]):
        fedkd.plan(topics)
    with raises(PolicyError, value=["word_counts", "topic_summary"]):
        fedkd.plan(topics | {"topics.vocabulary.strategy": "threshold"})


@pytest.mark.parametrize(
    ("tables", "sizes"),
    [
        ({}, (64, 64)),
        ({"method": [{"name": "kd"}]}, (None, None)),
        ({"student": {"model": "bow"}}, (64, None)),
        ({"teacher": {"hidden_size": 16}, "student": {"hidden_size": 0}}, (16, 0)),
        ({"teacher": {"override": [{"clients": [0], "model": "bow"}]}}, (None, 64)),
    ],
)
def test_lelp_adds_a_hidden_layer_only_to_default_models(tables, sizes):
    values = {"name": "a", "data": {"source": SITES}, "method": [{"name": "lelp"}]}
    scenario = parse_scenario(values | tables)
    models = scenario.teacher, scenario.student
    assert tuple(model.settings.get("hidden_size") for model in models) == sizes


def test_stored_lelp_run_keeps_its_linear_student():
    file = Path("scenario.toml")
    file.write_text(f"name = 'a'\ndata.source = {SITES}\n[[method]]\nname = 'lelp'\n")
    assert load_stored_scenario(file).student.settings == {"model": "bow"}


@pytest.mark.slow
def test_init_writes_the_allow_list_and_leaves_the_models_to_the_methods():
    run_cli("init", *SITES, "a.toml", "--public", "public.csv", "--share", "embeddings")
    scenario = load_scenario("a.toml", ["method.0.name=lelp"])
    assert list(scenario.privacy.allow) == EMBEDDINGS
    assert {client.teacher for client in fedkd.plan(scenario).clients} == {"bow (hidden_size=64)"}
    with raises(FedkdError, code="no_statistics", mentions="--public"):
        run_cli("init", *SITES, "b.toml", "--share", "probabilities")
    assert not Path("b.toml").exists()


@pytest.mark.slow
@pytest.mark.long
def test_example_tabulates_the_methods_and_their_controls(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["example", *SITES, "--public", "public.csv"])
    example = runpy.run_path(str(EXAMPLE))
    result = example["result"]
    rows = read_result(result.seeds[0]).row_names
    scores = pd.read_csv(result.folder / "metrics.csv", index_col="model").loc[rows]
    assert len(rows) == len(example["METHODS"]) and len(result.seeds) == 3
    assert (scores.accuracy.drop("lelp/random") > 0.8).all() and scores.accuracy_std.notna().all()
    assert released(result) == {"probabilities", "bias", "subclasses"}


@pytest.mark.slow
@pytest.mark.usefixtures("announced")
def test_readme_gives_the_same_comparison_in_python_and_on_the_command_line(monkeypatch):
    readme = (EXAMPLE.parents[1] / "README.md").read_text("utf-8")
    brief = BRIEF | {"teacher.max_steps": 3, "student.max_steps": 3, "run.n_jobs": 1}
    brief_topics = {"topics.teacher.epochs": 2, "topics.student.epochs": 2, "run.n_jobs": 1}
    fit = fedkd.fit

    def brief_fit(*args, overrides=None, **options):
        overrides = brief_topics if "topics" in options else brief | (overrides or {})
        return fit(*args, overrides=overrides, **options)

    write_tiny_bert(Path(MINILM), list(reviews(80, 0).text))  # It stands in for the Hub's model.

    monkeypatch.setattr(fedkd, "fit", brief_fit)
    exec(python_blocks(readme)[1], names := {"fedkd": fedkd})
    init, run = (shlex.split(line) for line in re.findall(r"(?m)^fedkd (.*study.toml.*)", readme))
    run_cli(*init)
    run_cli(*run, *(f"--set={key}={str(value).lower()}" for key, value in brief.items()))
    result = names["result"]
    assert len(result.seeds) == 3
    (from_command,) = Path("runs/study").glob("*/metrics.csv")
    expected = pd.read_csv(result.folder / "metrics.csv")
    pd.testing.assert_frame_equal(pd.read_csv(from_command), expected, atol=1e-6)
