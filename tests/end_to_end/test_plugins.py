"""Custom methods, privacy mechanisms and models, loaded from files or entry points."""

from pathlib import Path

import numpy as np
import pytest

import fedkd
from fedkd._utils import plugins
from fedkd._utils.files import read_arrays, read_json
from fedkd.app.run.runner import run_scenario
from fedkd.app.run.task_type import get_task, make_plan
from fedkd.app.scenario.load import load_scenario, read_scenario
from fedkd.errors import ArgumentError, ScenarioError
from fedkd.methods import METHODS
from tests.app.prepare.scenarios import hospitals
from tests.end_to_end.small import run, small, write_scenario
from tests.errors import raises

PLUGINS = Path(__file__).resolve().parents[2] / "examples" / "plugins"
EXAMPLES = [file.read_text("utf-8") for file in sorted(PLUGINS.glob("*.py"))]
VOTE = (PLUGINS / "vote_method.py").read_text("utf-8")


@pytest.fixture(autouse=True)
def _own_plugins(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plugins, "_plugins", {})


def scenario_with(folder: Path, code: str) -> Path:
    """Write ``plugin.py`` and a scenario that loads it."""
    (folder / "plugin.py").write_text(code, encoding="utf-8")
    scenario = small(folder / "runs", public=True, plugins=[str(folder / "plugin.py")])
    return write_scenario(folder / "s.toml", scenario)


@pytest.mark.slow
def test_documented_plugins_run_alongside_builtin_methods(tmp_path: Path) -> None:
    overrides = [
        'teacher={model="quick"}',
        'method=[{name="vote"}, {name="cross-entropy"}]',
        'privacy.mechanism={name="blend"}',
    ]
    results = run_scenario(load_scenario(scenario_with(tmp_path, "\n".join(EXAMPLES)), overrides))
    assert set(read_json(results.seeds[0].result)["methods"]) >= {"vote", "cross-entropy"}
    released = np.load(next(results.folder.glob("0/teacher_predictions/**/probs*.npy")))
    assert released.min() >= 0.5 / released.shape[1] * 0.99


def with_generator(folder: Path, old: str = "", new: str = "", **changes):
    """Return a scenario with the example generator, in whose code ``old`` is replaced."""
    (code,) = (example for example in EXAMPLES if "GeneratorKind" in example)
    assert old in code
    (folder / "plugin.py").write_text(code.replace(old, new), encoding="utf-8")
    settings = {
        "plugins": list(plugins.load_plugins([folder / "plugin.py"])),
        "data.input_columns": ["age", "glucose"],
        "data.transfer.generator": "class_means",
    }
    return hospitals(folder, **settings, **changes)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("standard_normal(rng,", "standard_normal(np.random.default_rng(),"),
        ("int(SENSITIVITY / self.width**0.5)", "int(SENSITIVITY)"),
        ("np.rint(self.unit * values)", "np.rint(self.unit * values[:, 1:])"),
        ('"signal": (), ', ""),
        ('"means": means}\n\n    def build', '"means": means.T[:1]}\n\n    def build'),
        ("/ (2 * STDDEV**2)", "/ (2 * STDDEV**2)[0]"),
        ('    class_array = "sums"\n', ""),
        ("@dataclass(frozen=True)\n", ""),
    ],
    ids=["seed", "sensitivity", "compute", "signal", "fit", "logits", "attribute", "dataclass"],
)
def test_check_refuses_a_broken_generator(tmp_path: Path, old: str, new: str) -> None:
    with raises(ScenarioError, key="data.transfer.generator"):
        make_plan(with_generator(tmp_path, old, new))


@pytest.mark.slow
@pytest.mark.parametrize("privacy", [{}, {"epsilon": 8, "secure_aggregation": True}])
def test_documented_generator_runs_from_one_file(tmp_path: Path, privacy) -> None:
    folder = run(with_generator(tmp_path, privacy=privacy))
    result = read_json(folder.result)
    assert result["baselines"]["generator-classifier"]["accuracy"] > 0.65  # The classes are even.
    assert result["methods"]["cross-entropy"]["accuracy"] > 0.65
    assert [file.stem for file in folder.statistic("*").parent.iterdir()] == ["class_means"]
    assert (read_arrays(folder.statistic("class_means"))["_stddev"] > 0) == bool(privacy)


def test_config_hash_depends_on_plugin_content_but_not_path(tmp_path: Path) -> None:
    hashes = []
    for name, code in (("a", "size = 1"), ("b", "size = 1"), ("c", "size = 2")):
        (tmp_path / name).mkdir()
        hashes.append(load_scenario(scenario_with(tmp_path / name, code)).config_hash)
    assert hashes[0] == hashes[1] != hashes[2]
    assert small(tmp_path, public=True).config_hash not in hashes


@pytest.mark.parametrize("code", ["import nothing_of_that_name", "class Half(:", None])
def test_broken_plugin_is_reported_and_leaves_the_registry_usable(
    tmp_path: Path, code: str | None
) -> None:
    file = scenario_with(tmp_path, code or "")
    if code is None:
        (tmp_path / "plugin.py").unlink()
    with raises(ScenarioError, key="plugins", value=str(tmp_path / "plugin.py")):
        load_scenario(file)
    assert METHODS.find("knot") is not None


def test_entry_points_are_loaded_and_broken_ones_are_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "shared_methods.py").write_text(VOTE)
    points = "[fedkd.methods]\nvote = shared_methods:Vote\nlost = shared_methods:Lost\n"
    package = tmp_path / "shared-1.0.dist-info"
    package.mkdir()
    (package / "entry_points.txt").write_text(points)
    (package / "METADATA").write_text("Metadata-Version: 2.1\nName: shared\nVersion: 1.0\n")
    monkeypatch.syspath_prepend(str(tmp_path))
    vote = METHODS.find("vote")
    assert vote is not None and vote(name="vote").key == "vote"
    assert {"vote", "lost", "knot"} <= set(METHODS.names())
    with raises(ScenarioError, key="lost", value="shared_methods:Lost"):
        METHODS.find("lost")


def test_deployments_never_import_plugins_named_in_a_scenario(tmp_path: Path) -> None:
    trace = tmp_path / "imported"
    file = scenario_with(tmp_path, f"open({str(trace)!r}, 'w').close()")
    with raises(ScenarioError, key="plugins"):
        read_scenario(file)
    with raises(ScenarioError, key="plugins"):
        load_scenario(file, ["run.backend=remote"])
    assert not trace.exists()


def check(folder: Path, code: str, *overrides: str) -> None:
    scenario = load_scenario(scenario_with(folder, code), overrides)
    get_task(scenario).check(scenario)


@pytest.mark.parametrize(
    ("code", "name"),
    [
        ("class Variant(Vote): pass", "vote"),
        ("class Mine(Vote):\n    name: Literal['knot'] = 'knot'", "knot"),
        ("from fedkd.methods.kd import KD\nclass Mine(KD): pass", "kd"),
    ],
)
def test_class_that_shares_a_name_is_refused(tmp_path: Path, code: str, name: str) -> None:
    with raises(ScenarioError, key="plugins", value=name):
        check(tmp_path, f"{VOTE}\n{code}")


def test_base_classes_need_no_name_and_a_default_declares_one(tmp_path: Path) -> None:
    code = "from fedkd.methods.kd import KD\nclass Base(KD): pass\nclass Mine(Base):\n"
    check(tmp_path, f"{code}    name: str = 'mine'", "method=[{name='mine'}]")


def test_plugin_that_was_listed_last_defines_a_name(tmp_path: Path) -> None:
    for version in (1, 2):
        (tmp_path / f"v{version}.py").write_text(f"{VOTE}\n    version: int = {version}")
    for version in (1, 2, 1):
        plugins.load_plugins([tmp_path / f"v{version}.py"])
        assert dict(METHODS.parse({"name": "vote"}, "method"))["version"] == version


SUBCLASS = """
from fedkd.methods.baselines import CrossEntropy
class Mine(CrossEntropy):
    name: Literal["mine"] = "mine"
"""
SETTINGS = {
    "robust_rule_ignored": "aggregation.robust=median",
    "needs_individual_teachers": "privacy.secure_aggregation=true",
}


@pytest.mark.parametrize("code", SETTINGS)
def test_setting_that_would_silently_alter_a_method_is_refused(tmp_path: Path, code: str) -> None:
    overrides = ("method=[{name='mine'}]", SETTINGS[code])
    check(tmp_path, VOTE + SUBCLASS, *overrides)
    plugins._plugins.clear()
    voting = f"{VOTE}{SUBCLASS}    build_targets = Vote.build_targets"
    with raises(ScenarioError, key="method.0.name", code=code):
        check(tmp_path, voting, *overrides)


def test_method_must_have_its_statistics_released(tmp_path: Path) -> None:
    with raises(ScenarioError, key="privacy.statistics", value=["class_counts"]):
        check(tmp_path, "\n".join(EXAMPLES), "method=[{name='smoothed'}]")
    with raises(ArgumentError, key="method", value="smoothed"):
        fedkd.distill(np.full((2, 2, 2), 0.5), ["a", "b"], method="smoothed")


@pytest.mark.slow
def test_method_receives_the_total_of_its_statistic(tmp_path: Path) -> None:
    spy = """
class Spy(Smoothed):
    name: Literal["spy"] = "spy"

    def build_targets(self, predictions, space):
        SEEN.append(predictions.statistics["class_counts"]["counts"].tolist())
        return super().build_targets(predictions, space)
SEEN = []
"""
    overrides = [
        "method=[{name='spy'}]",
        "privacy.statistics=[{name='class_counts'}]",
        "run.baselines=true",  # The ensemble is then also built for the test set.
    ]
    scenario = load_scenario(scenario_with(tmp_path, "\n".join([*EXAMPLES, spy])), overrides)
    folder = run_scenario(scenario).seeds[0]
    clients = read_json(folder.manifest)["clients"]
    pooled = np.sum([client["label_counts"] for client in clients.values()], axis=0).tolist()
    (module,) = plugins.plugin_modules(scenario.plugins)
    assert len(module.SEEN) >= 2 and all(counts == pooled for counts in module.SEEN)


def test_loss_that_is_not_a_scalar_names_the_method(tmp_path: Path) -> None:
    loss = "    def loss(self, logits, targets, indices): return logits.sum(1)"
    (tmp_path / "plugin.py").write_text(f"{VOTE}\n{loss}")
    probs = np.random.default_rng(0).dirichlet(np.ones(2), (40, 2))
    texts = [f"word{index % 5} text" for index in range(40)]
    with raises(ValueError, key="method", value="vote"):
        fedkd.distill(probs, texts, method="vote", plugins=[tmp_path / "plugin.py"])
