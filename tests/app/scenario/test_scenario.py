"""Loading, overriding and validating scenario files."""

import json
import tomllib
from pathlib import Path

import pytest

import fedkd
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.load import (
    add_error_locations,
    example_scenarios,
    load_scenario,
    parse_scenario,
)
from fedkd.errors import FedkdError, ScenarioError
from fedkd.methods import parse_methods
from fedkd.models import check_model_specs
from tests.errors import raises, run_cli

SCENARIOS = list(example_scenarios().values())
MINIMAL = """
name = "plain"
[data]
source = "generated:moods"
[clients]
count = 4
[[method]]
name = "knot"
"""


def write(folder: Path, text: str) -> Path:
    file = folder / "scenario.toml"
    file.write_text(text, encoding="utf-8")
    return file


@pytest.mark.parametrize("file", SCENARIOS, ids=lambda file: file.stem)
def test_example_scenarios_load_and_start_with_a_comment(file):
    scenario = load_scenario(file)
    assert scenario.name == file.stem
    assert file.read_text(encoding="utf-8").startswith("# ")


@pytest.mark.parametrize("file", SCENARIOS, ids=lambda file: file.stem)
def test_example_scenarios_have_valid_models_and_methods(file):
    scenario = load_scenario(file)
    if isinstance(scenario, Scenario):
        check_model_specs(scenario.teacher, scenario.student)
        parse_methods(scenario.method)


def test_scenario_byte_order_mark_is_ignored(tmp_path):
    write(tmp_path, f"\ufeff{MINIMAL}")
    assert load_scenario(tmp_path / "scenario.toml").name == "plain"


def test_scenario_round_trips_through_json(tmp_path):
    scenario = load_scenario(write(tmp_path, MINIMAL), ["teacher.hidden_size=8", "seeds=[3,4]"])
    assert scenario.teacher.hidden_size == 8 and scenario.seeds == (3, 4)
    values = json.loads(scenario.model_dump_json(by_alias=True, exclude_unset=True))
    again = parse_scenario(values)
    assert again == scenario
    assert again.config_hash == scenario.config_hash


def test_config_hash_ignores_output_dir_and_seeds(tmp_path):
    base = load_scenario(write(tmp_path, MINIMAL))
    same = load_scenario(tmp_path / "scenario.toml", ["run.output_dir=elsewhere", "seeds=[7]"])
    other = load_scenario(tmp_path / "scenario.toml", ["method.0.objective=sum"])
    assert base.config_hash == same.config_hash != other.config_hash


def test_overrides_index_lists_and_parse_types(tmp_path):
    file = write(tmp_path, MINIMAL)
    scenario = load_scenario(file, ["method.0.weights=uniform", "labels.normalize=false"])
    assert scenario.method[0].model_extra == {"weights": "uniform"}
    assert scenario.labels.normalize is False


@pytest.mark.parametrize(
    ("change", "fields"),
    [
        ('[labels]\ngeometri = "ordinal"', {"key": "labels.geometri", "suggestion": "geometry"}),
        ('[labels]\ngeometry = "round"', {"key": "labels.geometry"}),
        ("[run]\nchunk_size = 0", {"key": "run.chunk_size"}),
        ('seeds = ["a"]', {"key": "seeds.0"}),
        ("seeds = [true]", {"key": "seeds"}),
        ("[[privacy.override]]\nclients = [true]", {"key": "privacy.override.0.clients"}),
        ("[aggregation]\nprior_strength = 1.5", {"key": "aggregation.prior_strength"}),
        (
            "[aggregation]\nprior_strength = 'tune'",
            {"key": "aggregation.prior_strength", "suggestion": "tuned"},
        ),
        ("[labels]\ngeometry = 'ordnal'", {"key": "labels.geometry", "suggestion": "ordinal"}),
        ("[faults]\nrate = 1.0\nkinds = ['drop']", {"key": "faults.rate"}),
        ("seeds = [1, 1]", {"key": "seeds"}),
        ("seeds = []", {"key": "seeds"}),
        ('[clients.partition]\nby = "dirichlet"', {"key": "clients.partition.alpha"}),
        ('[clients.partition]\nby = "dirichlet"\nalpha = 0', {"key": "clients.partition.alpha"}),
        ('[clients.partition]\nby = "dirichlet"\nalpha = -1.0', {"key": "clients.partition.alpha"}),
        ('[clients.partition]\nby = "iid"\nalpha = 1.0', {"key": "clients.partition.alpha"}),
        ('[clients.partition]\nby = "domain"', {"key": "data.domain_column"}),
        ("[[teacher.override]]\nclients = [4]", {"key": "teacher.override.0.clients"}),
        ("[[privacy.override]]\nclients = [4]", {"key": "privacy.override.0.clients"}),
        ("[[privacy.override]]\nclients = []", {"key": "privacy.override.0.clients"}),
        ("[clients.partition]\nby = 'shards'\nalpha = 1", {"key": "clients.partition.alpha"}),
        ("[labels]\nvalues = ['a']", {"key": "labels.values.0"}),
        ("[run]\ntimeout = inf", {"key": "run.timeout"}),
        ("[labels]\nvalues = [0, nan]", {"key": "labels.values.1"}),
        (
            "[privacy]\nmechanism = { name = 'dp-sgd', noise_multiplier = inf }",
            {"key": "privacy.mechanism.noise_multiplier"},
        ),
        (
            "[privacy]\nmechanism = { name = 'dp-sgd', nose_multiplier = 1 }",
            {"key": "privacy.mechanism.nose_multiplier", "suggestion": "noise_multiplier"},
        ),
        ("[adversary]\nkind = 'flip'", {"key": "adversary", "suggestion": "[[adversary]]"}),
        ("[run]\ndevice = 'gpu'", {"key": "run.device", "suggestion": "cuda"}),
        ("[run]\ntimout = 3", {"key": "run.timout", "suggestion": "timeout"}),
    ],
)
def test_invalid_scenario_reports_one_error_with_its_key(tmp_path, change, fields):
    head, sep, tail = MINIMAL.partition("[data]")
    if change.startswith("["):
        text = MINIMAL + change
        if "[clients." in change:
            text = MINIMAL.replace("count = 4", f"count = 4\n{change}")
    else:
        text = f"{head}{change}\n{sep}{tail}"
    with raises(ScenarioError, **fields) as caught:
        load_scenario(write(tmp_path, text))
    assert len(caught.value.flatten()) == 1


def test_error_reports_line_in_out_of_order_table(tmp_path):
    text = f"{MINIMAL}[data.transfer]\nrow = 3\n"
    line = text.splitlines().index("row = 3") + 1
    with raises(ScenarioError, key="data.transfer.row", value=3, line=line):
        load_scenario(write(tmp_path, text))


@pytest.mark.parametrize("table", ["teacher", "privacy"])
def test_rejects_override_for_unknown_client(tmp_path, table):
    override = f"[[{table}.override]]\nclients = ['client-O']\n"
    transfer = "data.transfer={from='train', max_samples=9}"
    scenario = load_scenario(write(tmp_path, MINIMAL + override), [transfer])
    with raises(ScenarioError, key=f"{table}.override.0.clients", value="client-O"):
        make_plan(scenario)


def test_rejects_quorum_above_client_count(tmp_path):
    with raises(ScenarioError, key="clients.quorum", value=5):
        load_scenario(write(tmp_path, MINIMAL), ["clients.quorum=5"])


def test_clients_per_round_and_client_fraction_are_mutually_exclusive(tmp_path):
    file = write(tmp_path, MINIMAL)
    count, fraction = "algorithm.clients_per_round=2", "algorithm.client_fraction=0.5"
    assert load_scenario(file, [count]).plan.algorithm.clients_per_round == 2
    assert load_scenario(file, [fraction]).plan.algorithm.client_fraction == 0.5
    with raises(ScenarioError, key="algorithm.client_fraction", value=0.5):
        load_scenario(file, [count, fraction])


@pytest.mark.parametrize(
    ("text", "key", "suggestion"),
    [
        (MINIMAL.replace("[clients]", "[parties]"), "parties", "clients"),
        (
            MINIMAL + "[student]\nmodel = 'transformer'\ngradient_accumulation_steps = 2",
            "student.gradient_accumulation_steps",
            "num_microbatches",
        ),
        (MINIMAL + "[[teacher.override]]\nparties = [0]", "teacher.override.0.parties", "clients"),
        (MINIMAL + "[[privacy.override]]\nparties = [0]", "privacy.override.0.parties", "clients"),
    ],
    ids=["table", "student", "teacher-override", "privacy-override"],
)
def test_synonym_of_a_key_gets_a_suggestion(tmp_path, text, key, suggestion):
    with raises(ScenarioError, key=key, code="unknown_key", suggestion=suggestion):
        scenario = load_scenario(write(tmp_path, text))
        check_model_specs(scenario.teacher, scenario.student)


def test_teacher_override_requires_clients(tmp_path):
    with raises(ScenarioError, key="teacher.override.0.clients", code="missing_key"):
        load_scenario(write(tmp_path, MINIMAL + "[[teacher.override]]\npatience = 2"))


def test_load_reports_missing_key_missing_file_and_syntax_errors(tmp_path):
    with raises(ScenarioError, key="data.source", code="missing_key"):
        load_scenario(write(tmp_path, MINIMAL.replace('source = "generated:moods"', "")))
    with raises(ScenarioError, key="scenario", value=str(tmp_path / "absent.toml")):
        load_scenario(tmp_path / "absent.toml")
    (tmp_path / "reviews.csv").touch()
    (tmp_path / "reviews.toml").touch()
    with raises(ScenarioError, key="scenario", suggestion=str(tmp_path / "reviews.toml")):
        load_scenario(tmp_path / "reviews")
    with raises(ScenarioError, code="invalid_toml", mentions="line 3"):
        load_scenario(write(tmp_path, "a = 1\nb = 2\nc = = 3\n"))
    with raises(ScenarioError, key="--set", value="seeds"):
        load_scenario(write(tmp_path, MINIMAL), ["seeds"])
    with raises(ScenarioError, key="--set", value="method.3.weights=size"):
        load_scenario(write(tmp_path, MINIMAL), ["method.3.weights=size"])


def test_example_scenarios_contain_no_local_paths():
    for file in SCENARIOS:
        source = tomllib.loads(file.read_text(encoding="utf-8"))["data"]["source"]
        for name in [source] if isinstance(source, str) else source:
            assert "/" not in name


def test_errors_after_loading_a_scenario_report_file_and_line(tmp_path: Path) -> None:
    file = tmp_path / "mine.toml"
    file.write_text(
        'name = "mine"\n[data]\nsource = "generated:moods"\n[clients]\ncount = 2\n'
        '[teacher]\nepoch = 4\n[[method]]\nname = "knot"\n'
    )
    scenario = load_scenario(file)
    with (
        raises(ScenarioError, key="teacher.epoch", file=str(file), line=7),
        add_error_locations(file),
    ):
        make_plan(scenario)


def test_long_values_are_truncated_in_errors(tmp_path: Path) -> None:
    with raises(ScenarioError, key="name", mentions="'nnn") as caught:
        load_scenario(write(tmp_path, MINIMAL.replace('name = "', f'name = "{"n" * 9000}')))
    assert len(str(caught.value)) < 1000


@pytest.mark.parametrize(
    ("override", "suggestion"),
    [
        ("seeds=2", "[2]"),
        ("seeds=0,1", "[0,1]"),
        ("labels.keep=joy", "['joy']"),
        ("student=bow", "{ model = 'bow' }"),
        ("clients.partition=iid", "{ by = 'iid' }"),
        ("method=knot", "[{ name = 'knot' }]"),
    ],
)
def test_scalar_override_error_suggests_list_or_table_syntax(
    tmp_path: Path, override: str, suggestion: str
) -> None:
    file = write(tmp_path, MINIMAL)
    with pytest.raises(ScenarioError) as caught:
        load_scenario(file, [override])
    key = override.partition("=")[0]
    assert (caught.value.key, caught.value.suggestion, caught.value.line) == (key, suggestion, None)
    load_scenario(file, [f"{key}={suggestion}"])  # the suggestion is valid


def test_scalar_for_a_table_names_a_key_that_can_be_set(tmp_path: Path) -> None:
    file = write(tmp_path, MINIMAL)
    with raises(ScenarioError, key="release") as caught:
        load_scenario(file, ["release=2"])
    assert "`release.encoding`" in caught.value.hint


def test_overridden_key_error_has_no_line_number(tmp_path: Path) -> None:
    file, changes = write(tmp_path, MINIMAL), ["teacher.epoch=4"]
    scenario = load_scenario(file, changes)
    expect_error = raises(ScenarioError, key="teacher.epoch", line=None)
    with expect_error, add_error_locations(file, changes):
        make_plan(scenario)


def test_error_in_table_added_by_override_has_no_line_number(tmp_path: Path) -> None:
    file, expect_error = (
        write(tmp_path, MINIMAL + "[teacher]\n"),
        raises(ScenarioError, line=None),
    )
    with expect_error, add_error_locations(file, ["server.max_samples=9"]):
        raise ScenarioError("$key must be false.", key="server.use_as_teacher")


def test_missing_name_is_not_located_at_the_name_of_a_method(tmp_path):
    with raises(ScenarioError, key="name", code="missing_key", line=None):
        load_scenario(write(tmp_path, MINIMAL.replace('name = "plain"', "")))


def test_table_is_not_located_at_an_earlier_key_of_the_same_name(tmp_path):
    text = MINIMAL + "aggregation = { robust = 'none' }\n[aggregation]\nrobust = 1"
    with raises(ScenarioError, key="aggregation.robust", line=11):
        load_scenario(write(tmp_path, text))


@pytest.mark.parametrize(
    ("line", "suggestion"),
    [
        ("baselines = false", "run.baselines"),
        ("baselines = [{ name = 'fedavg' }]", "baseline"),
        ("epsilon = 1", "privacy.epsilon"),
        ("seed = 1", "seeds"),
    ],
)
def test_misplaced_top_level_key_suggests_its_table(tmp_path, line, suggestion):
    with raises(ScenarioError, code="unknown_key", suggestion=suggestion, line=1):
        load_scenario(write(tmp_path, line + MINIMAL))


@pytest.mark.slow
def test_empty_baseline_list_needs_a_choice_about_the_default_baselines():
    with raises(ScenarioError, key="baseline", code="unused_key", mentions="run.baselines"):
        make_plan(load_scenario("no-public-data", ["baseline=[]"]))
    make_plan(load_scenario("no-public-data", ["baseline=[]", "run.baselines=true"]))


@pytest.mark.slow
def test_named_baseline_cannot_be_turned_off_silently():
    with raises(ScenarioError, key="run.baselines", code="conflict", mentions="local-only"):
        make_plan(load_scenario("no-public-data", ["run.baselines=false"]))
    make_plan(load_scenario("no-public-data", ["baseline=[]", "run.baselines=false"]))


def test_baseline_is_not_an_algorithm():
    with raises(ScenarioError, key="algorithm.name", value="fedavg", code="baseline_as_algorithm"):
        make_plan(load_scenario("no-public-data", ["algorithm.name=fedavg"]))


@pytest.mark.parametrize(
    ("overrides", "suggestion"),
    [
        ({"rounds": 3}, "algorithm"),
        ({"method": [{"name": "feddf"}]}, "logit-average"),
    ],
)
def test_words_of_other_libraries_get_a_suggestion(overrides, suggestion):
    with raises(ScenarioError, suggestion=suggestion):
        fedkd.plan("quickstart", overrides)


def test_remote_backend_names_the_command_that_submits_a_job():
    with raises(FedkdError, key="run.backend", mentions="deploy submit"):
        run_cli("run", "quickstart", "--backend", "remote")
