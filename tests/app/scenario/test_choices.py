"""The plan makes every automatic choice, and leaves the scenario as the user wrote it."""

import re
import tomllib
from copy import deepcopy

import pytest

from fedkd._utils.files import read_json
from fedkd.app.run.job_export import _keep_choices
from fedkd.app.run.run_files import prepare_run
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.compatibility import check_conflicts
from fedkd.app.scenario.load import dump_scenario, parse_scenario
from fedkd.errors import ScenarioError
from tests.app.prepare.scenarios import hospitals, shops
from tests.errors import raises

UNSET = {"data.transfer.from": None}
TEXTS = {"name": "a", "data": {"source": "generated:moods"}, "clients": {"count": 4}}
KNOT = {"method": [{"name": "knot"}]}


def choices(scenario):
    return {choice.key: choice.value for choice in scenario.plan.choices}


def test_choices_do_not_rewrite_the_scenario():
    values = TEXTS | KNOT | {"privacy": {"epsilon": 3.0}}
    scenario = parse_scenario(values)
    assert choices(scenario).items() >= {
        ("data.transfer.from", "synthetic"),
        ("data.transfer.generator", "hashed_text"),
        ("privacy.mechanism", "gaussian"),
    }
    assert not scenario.plan.has_teachers
    assert scenario.privacy.mechanism is None
    assert tomllib.loads(dump_scenario(scenario)) == values


def test_copy_with_other_settings_gets_its_own_plan():
    private = parse_scenario(TEXTS | KNOT | {"privacy": {"epsilon": 3}})
    exact = private.model_copy(update={"privacy": None})
    assert (private.plan.generator.name, exact.plan.generator.name) == ("hashed_text", "text")


def test_writing_out_the_choices_changes_nothing(tmp_path):
    default = hospitals(tmp_path, **UNSET, **{"teacher.epochs": None})
    explicit = hospitals(tmp_path, **choices(default), **{"teacher.epochs": None})
    assert choices(default)["algorithm.name"] == "anchored"
    assert not explicit.plan.choices
    assert explicit.config_hash == default.config_hash


@pytest.mark.parametrize(
    ("changes", "validated", "on_consensus"),
    [
        ({}, 5, 1),
        ({"data.transfer.from": "train"}, 5, 1),
        ({"privacy.secure_aggregation": True}, 5, 1),
        ({"aggregation.instance_weights": "open-set"}, 5, 1),
        ({"algorithm.rounds": 1}, 1, 1),
        ({"aggregation.robust": "median"}, 5, 1),
        ({"method": [{"name": "knot", "weights": "bias"}]}, 5, 1),
        ({"method": [{"name": "knot"}, {"name": "kd", "weights": "uniform"}]}, 5, 1),
        ({"algorithm.name": "one-shot"}, None, 1),
        ({"privacy.epsilon": 3}, None, 1),
        ({"method": [], "algorithm.name": "fedmd"}, None, 5),
        ({"method": [], "algorithm.name": "fedmd", "algorithm.rounds": 3}, None, 3),
    ],
)
def test_plan_chooses_the_rounds(tmp_path, changes, validated, on_consensus):
    plan = hospitals(tmp_path, **changes).plan
    count = plan.algorithm.rounds if plan.algorithm.name == "anchored" else None
    assert (count, plan.teacher_rounds.count) == (
        validated,
        on_consensus,
    )


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({"algorithm.name": "one-shot", "algorithm.rounds": 3}, "algorithm.rounds"),
        ({"data.transfer.use_as_teacher": True}, "data.transfer.use_as_teacher"),
        ({"method": [{"name": "knot", "calibration": "full"}]}, "method.0.calibration"),
    ],
)
def test_contradictory_and_removed_settings_are_refused(tmp_path, changes, key):
    with raises(ScenarioError, key=key):
        make_plan(hospitals(tmp_path, **changes))


@pytest.mark.parametrize("secure", [False, True])
def test_plan_says_which_defenses_secure_aggregation_turns_off(tmp_path, secure):
    scenario = shops(tmp_path, **{"privacy.secure_aggregation": secure})
    assert any(key.startswith("defenses") for key in choices(scenario)) == secure


def test_check_prints_and_the_run_stores_every_choice(tmp_path):
    scenario = hospitals(tmp_path, **UNSET, **{"privacy.epsilon": 8})
    printed = repr(make_plan(scenario))
    stored = read_json(prepare_run(scenario, 0).root / "plan.json")
    assert len(stored) == len(scenario.plan.choices) >= 4
    for choice in scenario.plan.choices:
        assert choice.reason in printed
        assert stored[choice.key] == {"value": choice.value, "reason": choice.reason}


def test_statistics_only_uses_class_prototypes_with_public_data(tmp_path):
    changes = {"data.transfer.from": "train", "privacy.statistics_only": True}
    plan = shops(tmp_path, **changes).plan
    assert (plan.generator.name, plan.has_teachers, plan.sampling) == ("class_sums", False, None)


@pytest.mark.parametrize(
    ("name", "changes"),
    [("table", {}), ("text", {"privacy.epsilon": 3}), ("hashed_text", {}), ("class_sums", {})],
)
def test_unsuitable_generator_is_refused(tmp_path, name, changes):
    with raises(ScenarioError, key="data.transfer.generator", value=name):
        shops(tmp_path, **changes, **{"data.transfer.generator": name})


@pytest.mark.parametrize(
    ("tables", "written"),
    [
        (
            {"privacy": {"epsilon": 3}, "algorithm": {"rounds": 2, "name": "consensus"}},
            {"algorithm.rounds", "privacy.epsilon"},
        ),
        ({"privacy": {"epsilon": 3, "unit": "client"}}, {"privacy.unit"}),
        (
            {
                "privacy": {"epsilon": 3},
                "method": [{"name": "lelp"}],
                "server": {"source": "a", "warm_start": True},
            },
            {"server", "server.warm_start", "method.0.name"},
        ),
        (
            {
                "privacy": {"epsilon": 3, "statistics_only": False},
                "server": {"source": "a", "calibrate": True},
            },
            {"privacy.statistics_only"},
        ),
    ],
)
def test_refusals_name_only_keys_that_the_user_wrote(tables, written):
    with pytest.raises(ScenarioError) as caught:
        check_conflicts(parse_scenario(TEXTS | KNOT | tables))
    for error in caught.value.flatten():
        assert error.key in written
        for chosen in ("data.transfer.from", "privacy.mechanism", "privacy.statistics"):
            assert not re.search(rf"{re.escape(chosen)}\b", error.message)


@pytest.mark.parametrize("other", ["embedding_statistics", "words", "hashed_words"])
@pytest.mark.parametrize("origin", ["synthetic", "train"])
def test_job_cannot_add_the_statistics_of_another_generator(tmp_path, other, origin):
    changes = {"privacy.statistics": [{"name": other}], "data.transfer.from": origin}
    with raises(ScenarioError, key="privacy.statistics", value=other):
        hospitals(tmp_path, **changes)


@pytest.mark.parametrize(("privacy", "algorithm"), [({"epsilon": 2}, "votes"), ({}, "anchored")])
def test_check_describes_the_rounds_of_a_job_without_data(privacy, algorithm):
    job = {
        "data": {"transfer": {"from": "synthetic"}},
        "labels": {"keep": ["a", "b"]},
        "privacy": privacy,
        "algorithm": {"bounded": False},
        "run": {"backend": "remote"},
    }
    checked = make_plan(parse_scenario(TEXTS | job))
    assert {choice.key: choice.value for choice in checked.choices}["algorithm.name"] == algorithm
    assert any(algorithm in text for title, text in checked.releases if title == "step")


def test_exported_job_with_public_data_names_the_rounds_that_were_the_default():
    rounds = {"name": "job", "algorithm": [{"rounds": 2}], "clients": {"count": 3}}
    private = {"source": "private.csv", "transfer": {"source": "public.csv"}}
    job = rounds | {"data": {"source": "public.csv", "labeled": False}}
    _keep_choices(job, parse_scenario(deepcopy(rounds) | {"data": private}))
    algorithm = parse_scenario(job).plan.algorithm
    assert (algorithm.name, algorithm.rounds) == ("anchored", 2)
