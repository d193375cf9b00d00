"""The scenario file: what it accepts, and what its refusals say."""

from __future__ import annotations

import json
import tomllib
from pathlib import Path

import pytest

from fedkd.errors import ScenarioError
from fedkd.methods import parse_methods
from fedkd.models import check_model_specs
from fedkd.scenario.load import (
    add_error_locations,
    example_scenarios,
    load_scenario,
    parse_scenario,
)
from fedkd.task import make_plan
from tests.errors import raises

SCENARIOS = list(example_scenarios().values())
PLAIN = """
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
def test_shipped_scenarios_load_and_say_what_they_show(file):
    scenario = load_scenario(file)
    assert scenario.name == file.stem
    assert file.read_text(encoding="utf-8").startswith("# ")


@pytest.mark.parametrize("file", SCENARIOS, ids=lambda file: file.stem)
def test_models_and_methods_of_shipped_scenarios_have_the_keys_that_they_are_given(file):
    scenario = load_scenario(file)
    if scenario.topics is None:
        check_model_specs(scenario.teacher, scenario.student)
        parse_methods(scenario.method)


def test_byte_order_mark_is_no_part_of_the_file(tmp_path):
    write(tmp_path, f"\ufeff{PLAIN}")
    assert load_scenario(tmp_path / "scenario.toml").name == "plain"


def test_effective_scenario_reads_back_unchanged(tmp_path):
    scenario = load_scenario(write(tmp_path, PLAIN), ["teacher.hidden_size=8", "seeds=[3,4]"])
    assert scenario.teacher.hidden_size == 8 and scenario.seeds == (3, 4)
    values = json.loads(scenario.model_dump_json(by_alias=True, exclude_unset=True))
    again = parse_scenario(values)
    assert again == scenario
    assert again.config_hash == scenario.config_hash


def test_hash_ignores_where_and_which_seeds_but_not_what(tmp_path):
    base = load_scenario(write(tmp_path, PLAIN))
    same = load_scenario(tmp_path / "scenario.toml", ["run.output_dir=elsewhere", "seeds=[7]"])
    other = load_scenario(tmp_path / "scenario.toml", ["method.0.objective=sum"])
    assert base.config_hash == same.config_hash != other.config_hash


def test_overrides_reach_lists_and_keep_types(tmp_path):
    file = write(tmp_path, PLAIN)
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
        ("[run]\ntimout = 3", {"key": "run.timout", "suggestion": "timeout"}),
    ],
)
def test_impossible_scenarios_name_key_value_and_remedy(tmp_path, change, fields):
    head, sep, tail = PLAIN.partition("[data]")
    if change.startswith("["):
        text = PLAIN + change
        if "[clients." in change:
            text = PLAIN.replace("count = 4", f"count = 4\n{change}")
    else:
        text = f"{head}{change}\n{sep}{tail}"
    with raises(ScenarioError, **fields) as caught:
        load_scenario(write(tmp_path, text))
    assert len(caught.value.flatten()) == 1


def test_a_table_is_found_wherever_it_stands_in_the_file(tmp_path):
    text = f"{PLAIN}[data.transfer]\nrow = 3\n"
    line = text.splitlines().index("row = 3") + 1
    with raises(ScenarioError, key="data.transfer.row", value=3, line=line):
        load_scenario(write(tmp_path, text))


@pytest.mark.parametrize("table", ["teacher", "privacy"])
def test_an_override_for_a_client_that_is_not_there_is_refused(tmp_path, table):
    override = f"[[{table}.override]]\nclients = ['client-O']\n"
    scenario = load_scenario(write(tmp_path, PLAIN + override), ["data.transfer.max_samples=9"])
    key = rf"{table}\.override\.0\.clients='client-O'"
    with pytest.raises(
        ScenarioError, match=rf"{key}.* Try 'client-.', or one of client-0, client-1"
    ):
        make_plan(scenario)


def test_quorum_above_count_is_refused(tmp_path):
    with pytest.raises(ScenarioError, match="quorum=5 to be at most count=4"):
        load_scenario(write(tmp_path, PLAIN), ["clients.quorum=5"])


def test_missing_keys_and_files_are_named(tmp_path):
    with raises(ScenarioError, key="data.source", code="missing_key"):
        load_scenario(write(tmp_path, PLAIN.replace('source = "generated:moods"', "")))
    with pytest.raises(ScenarioError, match="to be a file"):
        load_scenario(tmp_path / "absent.toml")
    (tmp_path / "reviews.csv").touch()
    (tmp_path / "reviews.toml").touch()
    with pytest.raises(ScenarioError, match=r"Try '.*reviews\.toml'"):
        load_scenario(tmp_path / "reviews")
    with pytest.raises(ScenarioError, match="line 3"):
        load_scenario(write(tmp_path, "a = 1\nb = 2\nc = = 3\n"))
    with pytest.raises(ScenarioError, match="key=value"):
        load_scenario(write(tmp_path, PLAIN), ["seeds"])
    with pytest.raises(ScenarioError, match="number one of 1 entries"):
        load_scenario(write(tmp_path, PLAIN), ["method.3.weights=size"])


def test_shipped_scenarios_hold_no_path():
    for file in SCENARIOS:
        source = tomllib.loads(file.read_text(encoding="utf-8"))["data"]["source"]
        for name in [source] if isinstance(source, str) else source:
            assert "/" not in name


def test_mistakes_found_after_loading_name_their_line(tmp_path: Path) -> None:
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


def test_long_values_are_cut_in_messages(tmp_path: Path) -> None:
    with pytest.raises(ScenarioError) as caught:
        load_scenario(write(tmp_path, PLAIN.replace('name = "', f'name = "{"n" * 9000}')))
    assert "'nnn" in str(caught.value) and "…" in str(caught.value)
    assert len(str(caught.value)) < 1000


@pytest.mark.parametrize(
    ("override", "form"),
    [
        ("seeds=2", "[2]"),
        ("seeds=0,1", "[0,1]"),
        ("labels.keep=joy", "['joy']"),
        ("privacy.mechanism=argmax", "{ name = 'argmax' }"),
        ("student=bow", "{ model = 'bow' }"),
        ("clients.partition=iid", "{ by = 'iid' }"),
        ("method=knot", "[{ name = 'knot' }]"),
    ],
)
def test_a_bare_value_is_answered_with_its_form_and_no_line_is_blamed(
    tmp_path: Path, override: str, form: str
) -> None:
    file = write(tmp_path, PLAIN)
    with pytest.raises(ScenarioError) as caught:
        load_scenario(file, [override])
    key = override.partition("=")[0]
    assert (caught.value.key, caught.value.suggestion, caught.value.line) == (key, form, None)
    load_scenario(file, [f"{key}={form}"])  # the remedy works


def test_no_line_is_blamed_for_an_override_that_fails_after_loading(tmp_path: Path) -> None:
    file, changes = write(tmp_path, PLAIN), ["teacher.epoch=4"]
    scenario = load_scenario(file, changes)
    blamed = raises(ScenarioError, key="teacher.epoch", line=None)
    with blamed, add_error_locations(file, changes):
        make_plan(scenario)


def test_no_other_table_is_blamed_where_an_override_brought_the_whole(tmp_path: Path) -> None:
    file, blamed = (
        write(tmp_path, PLAIN + "[teacher]\n"),
        raises(ScenarioError, line=None),
    )
    with blamed, add_error_locations(file, ["server.max_samples=9"]):
        raise ScenarioError("$key must be false.", key="server.use_as_teacher")
