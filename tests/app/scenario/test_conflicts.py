"""Feature compatibility. All expectations are written by hand."""

from copy import deepcopy
from functools import cache
from itertools import combinations, product

import pytest

from fedkd.app.deploy.approval.job_checks import check_deployable
from fedkd.app.run.runner import run_scenario
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.compatibility import RULES, check_conflicts, features, find_conflicts
from fedkd.app.scenario.compatibility.base import Feature
from fedkd.app.scenario.compatibility.rules import derive_rules
from fedkd.app.scenario.load import parse_scenario
from fedkd.errors import DeployError, ScenarioError
from fedkd.federation.releases.base import ArrayRelease
from fedkd.methods import METHODS
from tests.errors import raises

pytestmark = pytest.mark.usefixtures("hard_labels")

MEAN_METHODS = ["knot", "kd", "cross-entropy", "sharpened-average"]
ALL_METHODS = [
    *MEAN_METHODS,
    "logit-average",
    "logit-matching",
    "symmetric-kl",
    "lelp",
    "embedding-distillation",
]


def knot(**settings):
    return {"method": [{"name": "knot", **settings}]}


def rounds(**settings):
    return {f"algorithm.{key}": value for key, value in {"rounds": 2, **settings}.items()}


def first_client(**settings):
    return [{"clients": ["a"], **settings}]


MAIN = {
    **{name: {"privacy.mechanism.name": name} for name in ("dp-sgd", "pate", "hard-labels")},
    "prototypes": {"privacy.mechanism.name": "gaussian"},
    "secure": {"privacy.secure_aggregation": True},
    "rounds": rounds(),
    "median": {"aggregation.robust": "median"},
    "agreement": {"aggregation.robust": "agreement"},
    "server": {"server.source": "labeled.csv"},
    "no-test": {"data.test_size": 0},
    "evaluate": {"clients.evaluate_student": True},
    "deployed": {"run.backend": "remote"},
}
OPTIONS = {
    **MAIN,
    **{name: {"method": [{"name": name}]} for name in ALL_METHODS},
    "topics": {"topics": {}, "method": [{"name": "topics"}]},
    "centralized": {
        "topics.centralized": True,
        "data.transfer": {},
        "clients.count": 1,
        "method": [{"name": "topics"}],
    },
    "knot-sum": knot(objective="sum"),
    "unnormalized": {"method": [{"name": "cross-entropy", "normalize_weights": False}]},
    "bias-weights": knot(weights="bias"),
    "one-shot": {"algorithm.name": "one-shot"},
    "lelp-second": {"method": [{"name": "knot"}, {"name": "lelp"}]},
    "two-weights": {"method": [{"name": "knot"}, {"name": "kd", "weights": "uniform"}]},
    "two-strengths": {
        "method": [{"name": "knot"}, {"name": "kd", "aggregation": {"prior_strength": 0.0}}]
    },
    "own-median": knot(aggregation={"robust": "median"}),
    "fixed-prior": {"aggregation.prior_strength": 0.5},
    "open-set": {"aggregation.instance_weights": "open-set"},
    "one-round": rounds(rounds=1, clients_per_round=1),
    "fraction": rounds(client_fraction=0.5),
    "one-sampled": rounds(clients_per_round=1),
    "slices": rounds(name="consensus", samples_per_round=50),
    "unnamed-slices": rounds(samples_per_round=50),
    "patience": rounds(name="consensus", patience=1),
    "quorum": {"clients.quorum": 5},
    "two-clients": {"clients.count": 2},
    "three-clients": {"clients.count": 3},
    "no-spare": {"privacy.spare_clients": 0},
    "min-clients": {"privacy.min_clients": 7},
    "colluding": {"privacy.max_colluding": 0.9},
    "exact-sums": {"privacy.statistics": [{"name": "class_sums"}]},
    "epsilon": {"privacy.epsilon": 3},
    "declines": {"privacy.override": first_client(allow=["defaults", "-codistillation"])},
    "one-pate": {"privacy.override": first_client(mechanism={"name": "pate"})},
    "one-prototypes": {"privacy.override": first_client(mechanism={"name": "gaussian"})},
    "indices": {"privacy.override": [{"clients": [0], "max_queries": 9}]},
    "own-teacher": {"teacher.override": first_client(hidden_size=4)},
    "pretrained": {"teacher.model": "callable", "teacher.function": "a:b"},
    "transport": {"teacher.loss": "transport"},
    "shifts": {"clients.label_shifts": [0, 0, 0, 0, 0, 1]},
    "transformer": {"student.model": "transformer"},
    "checkpoint": {"student.name": "a/b"},
    "fine-tuned-teacher": {"teacher": {"model": "transformer", "name": "a/b"}},
    "one-fine-tuned": {"teacher.override": first_client(model="transformer", name="a/b")},
    "one-pretrained": {"teacher.override": first_client(model="callable", function="a:b")},
    "default-transfer": {"data.transfer": {}},
    "lora": {"student.lora_rank": 2},
    "sklearn": {"student.model": "sklearn"},
    "sklearn-teacher": {"teacher.model": "sklearn"},
    "adversary": {"adversary": first_client(kind="flip")},
    "backdoor": {"adversary": first_client(kind="backdoor", trigger="word")},
    "seeds": {"seeds": [0, 1]},
    "seeded-noise": {"run.seeded_noise": True},
    "server-split": {"server.max_samples": 50},
    "pretraining": {"server.pretrain_teachers": True},
    "saved-model": {"server.model_path": "model"},
    "server-calibration": {"server.calibrate": True},
    "augmented": {"data.transfer.num_augmented": 100},
    "baseline": {"baseline": [{"name": "fedavg"}]},
    "cv": {"data.cv": 3},
    "unlabeled": {"data.labeled": False},
    "dirichlet": {"clients.partition": {"by": "dirichlet", "alpha": 1}},
    "domain": {"clients.partition": {"by": "domain"}},
    "relabel": {"labels.keep": ["x", "y"], "labels.rename": {"z": "y"}},
    "own-transfer": {"data.transfer.source": "public.csv"},
    "transfer-split": {"data.transfer.from": "validation"},
    "test-size": {"data.test_size": 0.4},
    "table": {"data.input_type": "table", "data.input_columns": ["age"]},
    "synthetic": {"data.transfer.from": "synthetic"},
    "schema": {"data.transfer.from": "schema"},
    "images": {"data.input_type": "image"},
    "encoder": {role: {"model": "encoder", "name": "a/b"} for role in ("teacher", "student")},
    "generator": {"data.transfer.generator": "text"},
    "anchored": {"algorithm.name": "anchored"},
    "consensus": rounds(name="consensus"),
    "votes": {"algorithm.name": "votes"},
    "bounded": {"algorithm.bounded": True},
    "combined": {"student.encoder": "a/b"},
    "one-budget": {"privacy.override": first_client(epsilon=3)},
    "top-k": {"release.encoding": "top-k"},
    "statistics-only": {"privacy.statistics_only": True},
    "teachers": {"privacy.statistics_only": False},
    "client-level": {"privacy.mechanism.name": "gaussian", "privacy.unit": "client"},
    "person-level": {"privacy.unit": "person"},
    "groups": {"data.group_column": "patient"},
    "no-source": {"data.source": [], "data.transfer": {"max_samples": 100}},
    "faults": {"faults.rate": 0.1},
    "plugins": {"plugins": ["plugin.py"]},
    "sweep": {"sweep.grid": {"privacy.epsilon": [1, 2]}},
}
MECHANISM, SECURE = "privacy.mechanism", "privacy.secure_aggregation"
METHOD, PATIENCE = "method.0.name", "algorithm.patience"
WITHOUT_DEFAULT_ROUNDS = [
    f"{name} rounds" for name in ("dp-sgd", "pate", "hard-labels", "prototypes")
]
# The blamed keys, once per reason. Pairs of MAIN and with methods that are not listed must work.
EXPECTED = {
    # A student with words and an encoder
    "combined secure evaluate": [],
    "combined epsilon": ["student.encoder"],
    "combined one-budget": ["student.encoder"],
    "combined hard-labels": ["student.encoder"],
    "combined bounded": ["student.encoder"],
    "combined one-shot agreement": ["student.encoder"],
    "combined lelp": ["student.encoder"],
    "combined unlabeled": ["student.encoder"],
    "combined baseline": ["baseline.0.name"],
    # Methods
    "logit-average secure": [SECURE],
    "logit-matching secure": [SECURE],
    "symmetric-kl secure": [SECURE],
    "symmetric-kl median": ["aggregation.robust"],
    "knot-sum secure": [SECURE],
    "knot-sum secure prototypes": [],
    "knot-sum agreement": [],
    **{f"lelp {name}": [MECHANISM] for name in ("pate", "hard-labels", "prototypes")},
    "lelp secure": [SECURE],
    "lelp consensus": [METHOD],
    "lelp server": ["server.warm_start"],
    "lelp evaluate": ["clients.evaluate_student"],
    "lelp-second evaluate": [],
    "lelp one-pate": ["privacy.override.0.mechanism"],
    "lelp one-pate quorum": [],
    **{
        f"embedding-distillation {name}": [MECHANISM]
        for name in ("pate", "hard-labels", "prototypes")
    },
    "embedding-distillation secure": [SECURE, SECURE],
    "embedding-distillation consensus": [METHOD],
    # Secure aggregation
    "secure median": ["aggregation.robust"],
    "secure agreement": ["aggregation.robust"],
    "secure own-median": ["method.0.aggregation.robust"],
    "secure bias-weights": ["method.0.weights"],
    "secure unnormalized": ["method.0.normalize_weights"],
    "one-shot secure bias-weights": [],
    "secure two-weights": [],  # Each has its own run.
    "secure two-strengths": [],
    "secure two-clients": ["clients.count"],
    "secure min-clients": ["privacy.min_clients"],
    "secure colluding": ["privacy.max_colluding"],
    "secure fixed-prior dp-sgd": [],
    "secure fixed-prior pate": ["aggregation.prior_strength"],
    "secure adversary": [],
    "backdoor synthetic": [],
    "backdoor table": ["adversary.0.trigger"],
    "backdoor synthetic encoder": ["adversary.0.trigger"],
    "secure one-round": ["algorithm.clients_per_round"],
    "secure slices": [],
    "secure fraction": ["algorithm.client_fraction"],
    "secure one-sampled": ["algorithm.clients_per_round"],
    "secure patience server": [],
    "secure consensus declines": ["privacy.override.0.allow"],
    "secure consensus pretrained": ["teacher.model"],
    # Mechanisms
    "person-level dp-sgd": ["privacy.unit"],
    "person-level dp-sgd groups": [],
    "person-level dp-sgd deployed": [],
    "dp-sgd sklearn-teacher": [MECHANISM],
    "pate sklearn-teacher": [],
    "pate sklearn-teacher table schema": [],
    "pate sklearn-teacher table synthetic": [],
    "pate consensus": [MECHANISM],
    "one-pate consensus quorum": ["privacy.override.0.mechanism"],
    "pate pretraining": [MECHANISM],
    "pate bias-weights": [MECHANISM],
    "dp-sgd bias-weights": [],
    "dp-sgd pretrained": [MECHANISM],
    "prototypes consensus": ["algorithm.rounds"],
    "dp-sgd consensus": [],
    "hard-labels consensus": [],
    "prototypes median": ["aggregation.robust"],
    "prototypes agreement": ["aggregation.robust"],
    "prototypes bias-weights": [MECHANISM],
    "prototypes own-teacher": ["teacher.override"],
    "prototypes adversary": ["adversary"],
    "prototypes pretraining": ["server.pretrain_teachers"],
    "prototypes one-pate": ["privacy.override"],
    "exact-sums secure": [],
    "exact-sums consensus": ["algorithm.rounds"],
    "exact-sums lelp": ["privacy.statistics"],
    "exact-sums dp-sgd": [MECHANISM],
    "one-prototypes": ["privacy.override"],
    # Anchored rounds
    **{f"anchored {name}": [] for name in ("secure", "fraction", "median", "lelp", "deployed")},
    "anchored top-k": [],
    **{f"anchored {name}": ["algorithm.name"] for name in ("dp-sgd", "saved-model", "sklearn")},
    "anchored server": [],
    "anchored synthetic statistics-only": ["algorithm.name"],
    "anchored bounded secure": ["algorithm.bounded"],
    # Rounds and the server's data
    "seeded-noise deployed": ["run.seeded_noise"],
    "shifts deployed": ["clients.label_shifts"],
    "shifts unlabeled": ["clients.label_shifts"],
    "pretraining saved-model": ["server.pretrain_teachers"],
    "saved-model server-calibration": ["server.calibrate"],
    "saved-model server-split server-calibration": [],
    "consensus fraction quorum": ["clients.quorum"],
    "slices server": ["algorithm.samples_per_round"],
    "patience": [PATIENCE],
    "evaluate transformer": ["student.model"],
    "evaluate transformer checkpoint": [],
    "evaluate transformer checkpoint lora": [],
    "sklearn evaluate": ["student.model"],
    "sklearn knot": [],
    "sklearn consensus": [],
    "sklearn lelp": [METHOD],
    "sklearn embedding-distillation": [METHOD],
    "sklearn server": ["server.warm_start"],
    "sklearn baseline": ["baseline.0.name"],
    # Data
    "augmented slices": ["data.transfer.num_augmented"],
    "no-test baseline": ["baseline"],
    "cv unlabeled": ["data.cv"],
    "cv shifts": ["data.cv"],
    "cv pretrained": ["data.cv"],
    "cv evaluate": ["data.cv"],
    "cv deployed": ["data.cv"],
    "no-test evaluate": ["clients.evaluate_student"],
    "no-test evaluate deployed": [],
    "unlabeled dirichlet": ["clients.partition.by"],
    "unlabeled relabel": ["labels.rename"],
    "unlabeled own-transfer": ["data.transfer.source"],
    "unlabeled transfer-split": ["data.transfer.from"],
    "unlabeled test-size": ["data.test_size"],
    "unlabeled server": [],
    "unlabeled server-split": ["server.source"],
    # Topic models
    **{f"topics {name}": [] for name in ("deployed", "no-test")},
    "topics synthetic": ["data.transfer.from"],
    "topics transfer-split": ["data.transfer.from"],
    "topics no-test deployed": [],
    "topics domain": ["clients.partition.by"],
    # Transfer sets from a generator
    "synthetic secure rounds": [],
    "synthetic lelp": [],
    "synthetic transformer": [],
    "synthetic transformer checkpoint": ["student.model"],
    "default-transfer transformer checkpoint fine-tuned-teacher": ["student.model"],
    "transformer checkpoint fine-tuned-teacher": [],
    "synthetic one-fine-tuned": ["teacher.override.0.model"],
    "synthetic transformer checkpoint pretrained": [],
    "synthetic transformer checkpoint one-pretrained": [],
    "synthetic transformer checkpoint deployed": [],
    "synthetic transformer checkpoint fine-tuned-teacher deployed": ["teacher.model"],
    "synthetic images": ["data.transfer.from"],
    "synthetic epsilon": [],
    "schema": ["data.transfer.from"],
    "synthetic table epsilon own-teacher": [],
    "synthetic encoder epsilon": [],
    **{
        f"synthetic table epsilon {name}": []
        for name in (
            "rounds",
            "teachers",
            "lelp",
            "lelp secure",
            "logit-average secure",
            "sklearn-teacher",
        )
    },
    **{
        f"synthetic table epsilon {name}": ["algorithm.name"]
        for name in (
            "teachers server saved-model",
            "fraction",
        )
    },
    "synthetic table epsilon consensus": ["algorithm.rounds"],
    "epsilon teachers": [],
    "votes": ["algorithm.name"],
    "synthetic table epsilon teachers sklearn": [],
    "synthetic table epsilon teachers sklearn-teacher": [],
    "synthetic table epsilon bounded secure": ["algorithm.bounded"],
    "prototypes teachers": ["privacy.statistics_only"],
    "synthetic statistics-only lelp": ["privacy.statistics_only"],
    "synthetic dp-sgd": [],
    "synthetic dp-sgd consensus": [MECHANISM],
    "schema table dp-sgd": [],
    "schema table prototypes": [MECHANISM],
    "synthetic table client-level": ["privacy.unit"],
    "synthetic own-transfer": ["data.transfer.source"],
    "synthetic augmented": ["data.transfer.num_augmented"],
    "synthetic exact-sums": ["privacy.statistics.2.name"],
    "synthetic encoder server": [],
    "synthetic table epsilon lelp server": [],
    "synthetic encoder server pretraining": ["server.pretrain_teachers"],
    "synthetic table epsilon teachers server": [],
    "generator": ["data.transfer.generator"],
    "no-source": ["data.source"],
    "no-source deployed": [],
    "no-source deployed transfer-split": ["data.source"],
    "no-source deployed server-split": ["server.source"],
    # Deployment
    "three-clients secure prototypes": [],
    "three-clients secure deployed": [],
    "three-clients secure prototypes deployed": ["privacy.spare_clients"],
    "three-clients secure epsilon deployed": ["privacy.spare_clients"],
    "three-clients secure prototypes deployed no-spare": [],
    "deployed seeds": ["seeds"],
    "deployed seeds topics": ["seeds"],
    "deployed seeds transfer-split": [],
    "deployed pretraining": ["server.pretrain_teachers"],
    "deployed pretraining server": [],
    "deployed faults": ["faults"],
    "deployed plugins": ["plugins"],
    "deployed baseline": ["baseline"],
    "deployed adversary": ["adversary"],
    "deployed centralized": ["topics.centralized"],
    "deployed sweep": ["sweep"],
    "deployed indices": ["privacy.override.0.clients"],
    "deployed declines": [],
    "deployed declines secure": ["privacy.override"],
}


@cache
def build(case):
    values = {
        "name": "example",
        "data": {"source": "generated:moods", "transfer": {"from": "train", "max_samples": 100}},
        "clients": {"count": 6},
        **knot(),
    }
    for path, value in (item for name in case.split() for item in OPTIONS[name].items()):
        *parents, key = path.split(".")
        table = values
        for parent in parents:
            table = table.setdefault(parent, {})
        table[key] = deepcopy(value)
    return parse_scenario(values)


def blamed(case, rules=RULES):
    conflicts = find_conflicts(build(case), deployed="deployed" in case, rules=rules)
    return sorted(conflict.use.key for conflict in conflicts)


@pytest.mark.slow
def test_listed_combinations_blame_exactly_the_expected_keys():
    assert {case: blamed(case) for case in EXPECTED} == {c: sorted(k) for c, k in EXPECTED.items()}


@pytest.mark.parametrize(
    ("case", "key"),
    [
        ("anchored unnamed-slices", "samples_per_round"),
        ("synthetic table epsilon unnamed-slices", "samples_per_round"),
        ("consensus bounded", "bounded"),
        *((case, "rounds") for case in WITHOUT_DEFAULT_ROUNDS),
    ],
)
def test_key_of_another_algorithm_is_refused(case, key):
    with raises(ScenarioError, key=f"algorithm.{key}", code="unused_key"):
        build(case)


@pytest.mark.slow
def test_all_other_pairs_of_main_features_and_methods_are_accepted():
    assert sorted(ALL_METHODS) == sorted(METHODS.built_in())
    listed = {frozenset(case.split()) for case in (*EXPECTED, *WITHOUT_DEFAULT_ROUNDS)}
    pairs = (*combinations(MAIN, 2), *product(ALL_METHODS, MAIN))
    cases = [" ".join(pair) for pair in pairs if frozenset(pair) not in listed]
    assert len(cases) > 150
    assert {case: keys for case in cases if (keys := blamed(case))} == {}


@pytest.mark.slow
def test_removing_any_rule_breaks_an_expectation():
    cases = {}
    for case in EXPECTED:
        for conflict in find_conflicts(build(case), deployed="deployed" in case):
            cases[conflict.rule] = case

    def is_missed(rule):
        others = [other for other in RULES if other is not rule]
        return rule in cases and blamed(cases[rule], others) != sorted(EXPECTED[cases[rule]])

    assert [(r.feature.name, r.other.name) for r in RULES if not is_missed(r)] == []


def test_every_entry_point_reports_all_conflicts_before_any_work(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    scenario = build("secure median fraction pate consensus")
    expected = {
        "aggregation.robust": "median",
        "algorithm.client_fraction": 0.5,
        "privacy.mechanism": "pate",
    }
    for entry_point in (make_plan, run_scenario, lambda s: check_deployable(s, list("abcdef"))):
        with raises(ScenarioError, code="conflict") as caught:
            entry_point(scenario)
        assert {error.key: error.value for error in caught.value.flatten()} == expected
        assert all(error.hint for error in caught.value.flatten())
    assert not list(tmp_path.iterdir())


def test_check_refuses_what_a_deployment_would():
    check_conflicts(build("faults"))
    with raises(DeployError, key="faults"):
        make_plan(build("faults deployed"))


@pytest.mark.parametrize("is_additive", [False, True])
def test_rules_follow_from_the_declaration_of_a_new_release(is_additive):
    class Gradients(ArrayRelease):
        reveals = "input gradients"
        protected_by = frozenset({None, "dp-training", "heuristic"})
        additive = is_additive

    rules = derive_rules(Feature("saliency", lambda _: (), Gradients))
    expected = {features.PROTECTIONS["noisy-labels"], features.NO_TEACHERS}
    assert {rule.other for rule in rules} == expected | (
        set() if is_additive else {features.SECURE_PREDICTIONS}
    )
