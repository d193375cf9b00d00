"""Change each key of the schema and each input file: cached and uncached results must be equal.

Cache keys cover all settings except a few listed ones. Those, and a sample of the rest, are always
tested. Run all keys with ``pytest tests/cache/test_every_key.py -m ""``.
"""

import shutil
from collections.abc import Iterator
from contextlib import suppress
from fnmatch import fnmatch
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

import numpy as np
import pytest
from pydantic import BaseModel

from clients.teachers import cached_stages
from docs.scenario import is_list
from fedkd._utils.config_errors import nested_config_type
from fedkd.app.run.task_type import get_task
from fedkd.app.scenario.algorithm import UnnamedRounds
from fedkd.app.scenario.config import Scenario
from fedkd.errors import FedkdError
from fedkd.federation.privacy.mechanisms import MECHANISMS
from fedkd.methods import METHODS
from fedkd.models import MODELS
from fedkd.topics.config import TopicsConfig
from fedkd.topics.method import TopicMethod
from tests.cache.tiny import PATE, TOPICS, VALIDATED_SIZE, complete, outcome, tiny, write_data
from tests.tiny_bert import write_tiny_bert

pytestmark = pytest.mark.usefixtures("hard_labels")

ANCHORED = {
    "algorithm.name": "anchored",
    "algorithm.digest_epochs": None,
    "algorithm.revisit_epochs": None,
    "privacy.allow": ["predictions", "unvalidated_rounds"],
}
DP_SGD = {"privacy": {"epsilon": 8.0, "mechanism": {"name": "dp-sgd", "steps": 2}}}
DP_SGD["run.seeded_noise"] = True
KNOT = {"method": [{"name": "knot"}], "labels": {"geometry": "ordinal", "keep": list("abc")}}
KNOT["labels.values"] = [0, 1, 3]
# The settings under which keys take effect. All matching patterns apply, in order.
CONTEXTS: dict[str, dict[str, Any]] = {
    "labels.*": KNOT,
    "labels.rename": {"labels": None},
    "method.*": KNOT,
    "data.transfer.from": {"data.source": {"train": "data.csv", "validation": "public.csv"}},
    "clients.names": {"data.domain_column": "site", "clients.partition.by": "domain"},
    "clients.partition.alpha": {"clients.partition": {"by": "dirichlet", "alpha": 9}},
    "clients.partition.shards*": {"clients.partition.by": "shards"},
    "teacher.override.*": {"teacher.override": [{"clients": [0], "epochs": 1}]},
    "server.*": {"server.max_samples": 24},
    "server.from": {"data.source": {"train": "data.csv", "validation": "public.csv"}},
    "server.domain": {"data.domain_column": "site"},
    "algorithm.*": {
        "algorithm": {"name": "consensus", "rounds": 2, "digest_epochs": 1, "revisit_epochs": 1}
    },
    "topics*": TOPICS,
    "topics.teacher.override.*": {"topics.teacher.override": [{"clients": [0], "epochs": 4}]},
    "baseline.*": {"baseline": [{"name": "fedprox", "num_rounds": 1, "learning_rate": 0.1}]},
    "release.top_k": {"release.encoding": "top-k"},
    "release.*bias*": {"method.0.weights": "bias", "release.num_bias_inputs": 20},
    "privacy.*": {"privacy": {}},
    "privacy.*epsilon": DP_SGD,
    "privacy.*delta": DP_SGD,
    "privacy.unit": PATE,
    "privacy.mechanism.*": DP_SGD,
    "*.statistics_cost": {"data.transfer.from": "synthetic"},
    "privacy.override.*": {"privacy.override": [{"clients": [0], "max_queries": 999}]},
    "faults.*": {"faults": {"rate": 0.1, "kinds": ["crash-after"]}, "run.max_retries": 9},
    "algorithm.step_size": ANCHORED,
    "algorithm.temperature": ANCHORED,
    "algorithm.patience": {"server": {"max_samples": 24, "use_as_teacher": False}},
    "topics.centralized": {
        "clients.count": 1,
        "data.transfer": None,
        "topics.teacher": None,
        "topics.student": {"hidden_sizes": None, "epochs": None},
    },
    "topics.public_fraction": {"data.transfer": None, "topics.public_fraction": 0.2},
    "topics:method.0.alpha": {"method.0.loss": "paper"},
    "topics:method.0.latent_weight": {"clients.count": 1},
    "privacy.mechanism.name": {"privacy.mechanism": None, "privacy.epsilon": None},
    "*.max_iter": {"method.0.solver": "sinkhorn"},
    "*.relative_reg": {"method.0.solver": "sinkhorn"},
    "*.normalize_weights": {"method.0.objective": "sum"},
    "teacher.l2_strength": {"teacher.epochs": None},
    "student.l2_strength": {"student.epochs": None},
    "teacher.solver": {"teacher.epochs": None},
    "student.solver": {"student.epochs": None},
    "adversary.*": {"adversary": [{"kind": "farthest", "clients": [0]}]},
    "adversary.0.trigger": {"adversary": [{"kind": "backdoor", "trigger": "zagq", "clients": [0]}]},
}
# Values for the keys whose type does not suggest a valid one. The first matching pattern applies.
VALUES: dict[str, Any] = {
    "name": "other",
    "*.display_name": "other",
    "labels.geometry": "hybrid",
    "metrics": ["nll"],
    "labels.min_frequency": 0.1,
    "algorithm.rounds": 3,
    "algorithm.temperature": 4.0,
    "algorithm.revisit_epochs": 0,
    "faults.clients": ["client-0"],
    "*.max_df": 0.3,
    "*.public_fraction": 0.3,
    "*.source": "public.csv",
    "*.from": "validation",
    "*.text_column": "other",
    "*.input_columns": ["other"],
    "*.input_type": "text",
    "*.group_column": "other",
    "*.words_column": "other",
    "*_column": "site",
    "*.delimiter": ",",
    "data.max_samples": 120,
    "*max_samples": 28,
    "*.samples_per_round": 15,
    "labels.values": [0, 5, 6],
    "labels.coordinates": [[0], [5], [6]],
    "labels.keep": list("cba"),
    "labels.rename": {"a": "d"},
    "labels.original": {"a": 1, "b": 2, "c": 3},
    "clients.names": list("zyx"),
    "clients.label_shifts": [0, 0, 1],
    "clients.partition.by": "quantity",
    "*.domain": "x",
    "topics.*.max_[fs]*": 30,
    "*.code_version": "2",
    "*.chunk_size": 50,
    "*.noise_multiplier": 9.0,
    "*delta": 1e-4,
    "*.max_unmasked_epsilon": 100.0,
    "*.max_queries": 10**6,
    "*.max_bytes": 10**9,
    "*.allow": ["defaults", "-instance_weights"],
    "*.allowed_mechanisms": ["none"],
    "adversary.0.trigger": "zahq",
}
VALUES = {
    "*mechanism.name": "hard-labels",
    "method.0.name": "kd",
    "baseline.0.name": "fedavg",
} | VALUES
EXEMPT = {
    "no stage reads them": "sweep.* run.resources.* run.*put_dir run.backend",
    "tested with tables": "data.schema data.on_bad_cells",
    "tested with their input files": "plugins *.model *.model_path labels.matrix *.encoder",
    "tested with a student's files": "run.parent",
    "no teacher depends on them": "privacy.statistics.* privacy.spare_clients",
    "tested with two classes": "labels.pos_label",
    "tested with a continuous target": "labels.bins",
    "tested with a synthetic transfer set": "privacy.statistics_only",
    "tested with a plugin": "data.transfer.generator algorithm.name algorithm.0.name",
    "tested with a pretrained teacher": "data.labeled",
    "they have no other valid value": "topics:method.0.name student.loss student.*classes",
}


def schema_keys(table: type[BaseModel], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, field in table.model_fields.items():
        key, nested = prefix + (field.alias or name), nested_config_type(field.annotation)
        if nested:
            yield from schema_keys(nested, f"{key}.0." if is_list(field.annotation) else f"{key}.")
        else:
            yield key, field


TABLES = {
    "": Scenario,
    "algorithm.": UnnamedRounds,
    "topics.": TopicsConfig,
    "teacher.": MODELS.find("bow"),
    "student.": MODELS.find("bow"),
    "method.0.": METHODS.find("knot"),
    "topics:method.0.": TopicMethod,
    "privacy.mechanism.": MECHANISMS.find("dp-sgd"),
}
FIELDS = {
    key: field
    for prefix, table in TABLES.items()
    for key, field in schema_keys(table, prefix)
    if not any(fnmatch(key, pattern) for pattern in " ".join(EXEMPT.values()).split())
}
IGNORED = {*cached_stages._UNRELATED, *cached_stages._AFTER_TRAINING}
ALWAYS = {key for key in FIELDS if key.rpartition(".")[2] in IGNORED} | {
    *("seeds", "teacher.epochs", "student.epochs", "labels.power", "adversary.0.kind"),
    *("aggregation.robust", "algorithm.revisit_epochs", "server.max_samples", "privacy.epsilon"),
    *("topics.teacher.epochs", "topics:method.0.alpha"),
}


def candidates(annotation: Any) -> list[Any]:
    if get_origin(annotation) is Literal:
        return list(get_args(annotation))
    inner = [value for argument in get_args(annotation) for value in candidates(argument)]
    if get_origin(annotation) is tuple:
        return [[value] for value in inner]
    by_type = ((bool, [True, False]), (int, [2, 3]), (float, [0.4, 2.0]))
    return next((values for kind, values in by_type if annotation is kind), inner)


def vary(key: str, folder: Path) -> tuple[Scenario, Scenario]:
    """Return two valid scenarios that differ in ``key``."""
    context = [changes for pattern, changes in CONTEXTS.items() if fnmatch(key, pattern)]
    listed = [value for pattern, value in VALUES.items() if fnmatch(key, pattern)][:1]
    before, field = tiny(folder, *context, public=True), FIELDS[key]
    for value in listed or [v for v in candidates(field.annotation) if v != field.default]:
        with suppress(FedkdError):
            after = tiny(folder, *context, {key.rpartition(":")[2]: value}, public=True)
            get_task(after).check(after)
            if after.model_dump() != before.model_dump():
                return before, after
    pytest.fail(f"Add a valid value for {key} to VALUES, or the settings it needs to CONTEXTS.")


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory whose cache accumulates, so that each variant can collide with all others."""
    folder = tmp_path_factory.mktemp("every_key")
    write_data(folder / "public.csv", seed=1)
    write_data(folder / "test.csv", seed=2)
    return folder


def cached_and_uncached(scenario: Scenario) -> list[dict[str, Any]]:
    outcomes = []
    for setting in ("", "off"):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("FEDKD_CACHE", setting)
            shutil.rmtree(scenario.folder(), ignore_errors=True)
            outcomes.append(outcome(complete(scenario)))
    shutil.rmtree(scenario.folder())
    return outcomes


@pytest.mark.slow
def test_every_key_of_the_schema_can_be_varied(shared):
    assert FIELDS.keys() >= ALWAYS
    for key in FIELDS:
        vary(key, shared)


@pytest.mark.slow
@pytest.mark.parametrize(
    "key", [pytest.param(key, marks=() if key in ALWAYS else pytest.mark.soak) for key in FIELDS]
)
def test_cached_result_equals_uncached_after_changing_a_key(key, shared, monkeypatch):
    monkeypatch.chdir(shared)
    before, after = vary(key, shared)
    if not before.folder().exists():
        complete(before)
    cached, uncached = cached_and_uncached(after)
    assert cached == uncached


@pytest.mark.slow
def test_cached_rounds_equal_uncached_ones_after_a_change(tmp_path):
    write_data(tmp_path / "data.csv", size=VALIDATED_SIZE)
    methods = [{"name": "cross-entropy"}, {"name": "kd", "temperature": 2.0}]
    base = {
        "algorithm.rounds": 2,
        "teacher.max_steps": 2,
        "run.baselines": False,
        "method": methods,
    }
    complete(tiny(tmp_path, base))
    for change in ({"method": methods[::-1]}, {"student.epochs": 1}, {"algorithm.bounded": True}):
        cached, uncached = cached_and_uncached(tiny(tmp_path, base, change))
        assert cached == uncached and len(cached["rounds"]) > 1


def write_matrix(file: Path, seed: int) -> None:
    np.save(file, np.array([[0, 1, 2 + seed], [1, 0, 1], [2 + seed, 1, 0]], float))


def write_student(folder: Path, seed: int) -> None:
    trained = complete(tiny(folder.parent, {"seeds": [seed], "run.baselines": False}, public=True))
    shutil.copytree(trained.root / "student", folder, dirs_exist_ok=True)


def write_encoder(folder: Path, seed: int) -> None:
    folder.mkdir(exist_ok=True)
    write_tiny_bert(folder, ["a b c zagq zbhq " + "extra words " * (seed - 1)] * 3)


FILES = {
    "data.source": ("data.csv", write_data, {}),
    "topics:data.source": ("data.csv", write_data, TOPICS),
    "topics.encoder": ("bert", write_encoder, TOPICS),
    "data.transfer.source": ("public.csv", write_data, {}),
    "server.source": ("server.csv", write_data, {}),
    "labels.matrix": ("cost.npy", write_matrix, KNOT | {"labels.geometry": "matrix"}),
    "server.model_path": ("model", write_student, {"server.max_samples": 24}),
    "run.parent": ("model", write_student, {}),
    "teacher.name": ("model", write_student, {"teacher": {"model": "frozen"}}),
    "student.name": ("bert", write_encoder, {"student": {"model": "transformer", "epochs": 1}}),
    "labels.encoder": ("bert", write_encoder, KNOT | {"labels.geometry": "embedding"}),
}


@pytest.mark.slow
@pytest.mark.parametrize("key", FILES)
def test_cached_result_equals_uncached_after_changing_a_file(key, tmp_path):
    name, write, context = FILES[key]
    write(tmp_path / name, 1)
    scenario = tiny(tmp_path, context, {key.rpartition(":")[2]: str(tmp_path / name)}, public=True)
    before = outcome(complete(scenario))
    write(tmp_path / name, 2)
    scenario.forget_inputs()  # as `run_scenario` does
    cached, uncached = cached_and_uncached(scenario)
    assert cached == uncached
    assert cached["hashes"] != before["hashes"]
