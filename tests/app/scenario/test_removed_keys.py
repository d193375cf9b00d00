"""The settings of earlier versions are refused, never ignored."""

from __future__ import annotations

import re
import tomllib
from importlib.resources import files

import pytest
import tomli_w

import fedkd
from fedkd._utils.files import bundled_path
from fedkd.app.run.job_export import export_job
from fedkd.app.scenario.load import apply_override, dump_scenario, load_stored_scenario
from fedkd.distillation.options import parse_method
from fedkd.errors import ArgumentTypeError, FedkdError, ScenarioError
from fedkd.federation.run_directory import RunDirectory
from tests.errors import raises, run_cli


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("data.context_turns", 8),
        ("data.dialogue_column", "dialogue_id"),
        ("data.turn_column", "utterance_id"),
        ("data.transfer.num_selected", 5),
        ("data.transfer.pool", "public.csv"),
        ("faults.seed", 1),
        ("labels.override", [{"clients": [0], "label_map": {"bad": [1, 2]}}]),
        ("method.0.class_targets", "logits"),
        ("algorithm.consensus", "personalized"),
        ("run.backoff", 0),
        ("run.num_workers", 2),
        ("server.select_on_validation", True),
        ("student.max_grad_norm", 1.0),
        ("sweep.num_trials", 9),
    ],
)
def test_removed_classification_key_points_to_the_changelog(key, value):
    settings = {"student.model": "transformer", "method": [{"name": "kd"}], key: value}
    with raises(ScenarioError, key=key, code="unknown_key", mentions="CHANGELOG.md"):
        fedkd.plan("generated-emotions", {"algorithm": None} | settings)


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("method.0.hidden_sizes", [8]),
        ("privacy.vocabulary_epsilon", 1.0),
        ("topics.preprocessing.min_doc_length", 2),
        ("topics.student.patience", 3),
        ("topics.upload", {"top_k": 8}),
        ("topics.queries", "words"),
        ("topics.baselines", ["lda"]),
        ("topics.student.model", "lda"),
        ("topics.preprocessing.min_df", 2),
        ("method.0.align", "soft"),
        ("topics.vocabulary.epsilon", 1.0),
    ],
)
def test_removed_topic_key_points_to_the_changelog(key, value):
    with raises(ScenarioError, key=key, code="unknown_key", mentions="CHANGELOG.md"):
        fedkd.plan("topics-synthetic", {key: value})


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("aggregation.prior_correction", "bias"),
        ("aggregation.robust", "trimmed-mean"),
        ("teacher.model", "nli"),
    ],
)
def test_removed_value_is_refused(key, value):
    with raises(ScenarioError, key=key, value=value):
        fedkd.plan("generated-emotions", {key: value})


@pytest.mark.parametrize(
    ("key", "value", "name"),
    [
        ("run.num_workers", 2, "run.num_workers"),
        ("privacy.vocabulary_epsilon", 1, "privacy.vocabulary_epsilon"),
        *(("teacher.model", name, name) for name in ("prompt", "endpoint", "predictions")),
    ],
)
def test_error_names_the_changelog_section_that_lists_a_removed_setting(key, value, name):
    with raises(ScenarioError, key=key) as caught:
        fedkd.plan("no-public-data", {key: value})
    titles = tuple(re.findall('"(.*?)"', caught.value.hint))
    sections = bundled_path("CHANGELOG.md").read_text("utf-8").split("\n### ")
    assert any(f"`{name}`" in section for section in sections if section.startswith(titles))


def test_upgrade_tables_list_each_setting_whose_error_points_to_them():
    sections = bundled_path("CHANGELOG.md").read_text("utf-8").split("\n### ")
    tables = "".join(section for section in sections if section.startswith("Upgrading"))
    removed = files("fedkd._utils").joinpath("removed_settings.toml").read_text("utf-8")
    for setting in (setting for table in tomllib.loads(removed).values() for setting in table):
        assert any(f"`{part}`" in tables for part in setting.split("=")), setting


@pytest.mark.parametrize(
    ("scenario", "key", "value", "replacement"),
    [
        ("lelp-synthetic", "method.0.split_at", "server", "embedding-distillation"),
        ("lelp-synthetic", "teacher.num_subclasses", 3, "'lelp'"),
        ("topics-synthetic", "topics.queries", "words", "topic-clusters"),
        ("topics-synthetic", "topics.teacher.model", "lda", "topic-clusters"),
        ("topics-synthetic", "topics.preprocessing.max_features", 99, "vocabulary.max_size"),
        ("topics-synthetic", "topics.vocabulary.strategy", "union", "min_df = 1"),
        ("topics-synthetic", "method.0.soft_label", "bn", "loss = 'paper'"),
        ("topics-synthetic", "method.0.alpha", 0, "control = 'undistilled'"),
    ],
)
def test_setting_of_0_6_is_refused_with_its_replacement(scenario, key, value, replacement):
    with raises(ScenarioError, key=key, suggestion=None, mentions=replacement):
        fedkd.plan(scenario, {key: value})


@pytest.mark.parametrize("value", [0.5, 1.0])
@pytest.mark.parametrize("table", ["aggregation", "method.0.aggregation"])
def test_weight_cap_is_refused_with_the_check_at_admission(table, value):
    key = f"{table}.max_client_weight"
    with raises(ScenarioError, key=key, suggestion=None, mentions="admit --num-samples"):
        fedkd.plan("lelp-synthetic", {key: value})
    with raises(ArgumentTypeError, key="max_client_weight", mentions="admit --num-samples"):
        parse_method("kd", {"max_client_weight": value})


@pytest.mark.parametrize(
    ("name", "key", "value"),
    [
        ("quickstart", "aggregation.max_client_weight", 0.5),
        ("lelp-synthetic", "method.0.aggregation.max_client_weight", 0.5),
        ("topics-synthetic", "aggregation.max_client_weight", 1.0),
        ("quickstart", "data.context_turns", 8),
        ("quickstart", "data.dialogue_column", "dialogue"),
        ("quickstart", "data.turn_column", "turn"),
    ],
)
def test_run_with_a_removed_setting_can_be_examined_but_not_repeated(tmp_path, name, key, value):
    scenario = fedkd.load_scenario(name)
    values = tomllib.loads(dump_scenario(scenario))
    apply_override(values, f"{key}={value!r}")
    run = RunDirectory(tmp_path)
    run.scenario.write_text(tomli_w.dumps(values))
    stored = load_stored_scenario(run.scenario)
    assert (stored.data, stored.plan.algorithm) == (scenario.data, scenario.plan.algorithm)
    if not key.startswith("method"):  # A method keeps its own table, although that is now empty.
        assert stored.plan == scenario.plan
    with raises(ScenarioError, key="aggregation" if "topics" in name else key):
        export_job(run, tmp_path / "job")


def test_remote_backend_names_the_command_that_submits_a_job():
    with raises(FedkdError, key="run.backend", mentions="deploy submit"):
        run_cli("run", "quickstart", "--backend", "remote")
