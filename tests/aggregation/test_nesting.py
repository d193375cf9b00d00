"""Teachers with a class that includes classes of others."""

import warnings

import numpy as np
import pandas as pd
import pytest
from sklearn.ensemble import RandomForestClassifier
from sklearn.linear_model import LogisticRegression

import fedkd
from fedkd.aggregation.class_claims import Claims
from fedkd.aggregation.nesting import find_nesting
from fedkd.errors import ArgumentError, FedkdWarning, ModelError
from fedkd.metrics.nested_classes import sum_by_site
from fedkd.results.seed_result import read_result

FINE = [f"{group}{index}" for group in "abc" for index in range(3)]
COLUMNS = [f"x{index}" for index in range(len(FINE))]


def members(groups):
    return [name for name in FINE if name[0] in groups]


def rows(seed, coarse="", rest="", size=270):
    """Draw samples. Each group in ``coarse`` has one label, and those in ``rest`` share one."""
    rng = np.random.default_rng(seed)
    labels = rng.integers(len(FINE), size=size)
    frame = pd.DataFrame(5 * np.eye(len(FINE))[labels] + rng.normal(size=(size, len(FINE))))
    names = [FINE[label] for label in labels]
    names = ["other" if n[0] in rest else f"any_{n[0]}" if n[0] in coarse else n for n in names]
    return frame.set_axis(COLUMNS, axis="columns").assign(label=names)


def train(site):
    return LogisticRegression().fit(site[COLUMNS], site["label"])


def distill(sites, **options):
    """Return the student's accuracy on the fine classes, and the nesting that it reports."""
    names = sorted({label for site in sites for label in site["label"]})
    public, test = rows(100, size=600)[COLUMNS], rows(101)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", FedkdWarning)
        student = fedkd.distill(
            list(map(train, sites)), public, input_column=COLUMNS, class_names=names, **options
        )
    found = [str(w.message) for w in caught if getattr(w.message, "code", "") == "nested_classes"]
    return np.mean(student.predict(test[COLUMNS]) == test["label"]), " ".join(found)


@pytest.mark.parametrize("coarse", [("abc", "", ""), ("ab", "bc", "ac")])
def test_coarse_classes_are_resolved(coarse):
    accuracy, message = distill([rows(seed, groups) for seed, groups in enumerate(coarse)])
    assert accuracy > 0.95
    assert all(f"'any_{g}' is resolved into {', '.join(members(g))}" in message for g in "abc")


def merge_vehicles(gap, distance, second):
    """Return the student and its warnings, if one site calls two makes ``gap`` apart `car`."""

    def draw(seed, names=("opel", "saab", "bus", "van")):
        rng = np.random.default_rng(seed)
        labels = rng.integers(4, size=400)
        centers = np.column_stack([distance * np.eye(3)[[0, 0, 1, 2]], [gap, -gap, 0, 0]])
        return centers[labels] + rng.normal(size=(400, 4)), np.array(names)[labels]

    coarse = LogisticRegression().fit(*draw(0, ("car", "car", "bus", "van")))
    teachers = [coarse, second.fit(*draw(1)), LogisticRegression().fit(*draw(2))]
    with pytest.warns(FedkdWarning) as caught:
        student = fedkd.distill(teachers, draw(9)[0])
    return student.predict(draw(10)[0]), [str(warning.message) for warning in caught]


def test_only_coarse_class_is_resolved_into_classes_that_look_alike():
    predicted, (message,) = merge_vehicles(0.2, 2, RandomForestClassifier(20, random_state=0))
    assert "'car' is resolved into opel, saab" in message
    assert set(predicted) == {"opel", "saab", "bus", "van"}


def test_doubtful_coarse_class_is_kept_and_named():
    predicted, (message,) = merge_vehicles(2, 1, LogisticRegression())
    assert "'car' may include opel, saab" in message
    assert "car" in predicted


def test_other_gives_its_samples_to_the_classes_that_a_site_lacks():
    accuracy, message = distill([rows(s, rest=r) for s, r in enumerate(["ab", "bc", "ac"])])
    assert accuracy > 0.9
    assert "'other' includes the classes that its site lacks" in message


def find_rests(points, sites):
    """Return the sure and the doubtful `other`s, if each site maps some of the ``points``."""
    rng = np.random.default_rng(0)
    names = sorted({name for site in sites for name in site.values()})
    labels = rng.choice(list(points), 1200)
    inputs = np.array([points[label] for label in labels]) + rng.normal(size=(1200, 2))
    answers = []
    for site in sites:
        known = np.isin(labels, list(site)) & (rng.random(1200) < 0.3)
        model = LogisticRegression().fit(inputs[known], [site[name] for name in labels[known]])
        probs = pd.DataFrame(model.predict_proba(inputs), columns=model.classes_)
        answers.append(probs.reindex(columns=names, fill_value=0).to_numpy(np.float32))
    claims = Claims(answers.__getitem__, np.float32([probs.any(axis=0) for probs in answers]))
    declared = np.full(claims.coverage.shape, -1)
    nesting, _, doubtful = find_nesting(claims, declared, np.zeros(len(names), bool))
    return {names[i] for i in nesting[nesting >= 0]}, {names[i] for i in doubtful}


def test_class_between_the_others_is_no_other_if_sites_merely_lack_classes():
    points = {"poor": (-6, 0), "fair": (0, 0), "good": (0, -6), "best": (6, 0)}
    pairs = [("good", "best"), ("poor", "good"), ("fair", "best"), ("fair", "poor")]
    sure, _ = find_rests(points, [{name: name for name in pair} for pair in pairs])
    assert not sure


def test_other_of_few_small_sites_is_doubtful_beside_sites_that_lack_classes_without_it():
    points = {"a": (-6, 0), "b": (0, 6), "c": (6, 0), "d": (0, -6)}
    sites = [{name: name if name in own else "other" for name in points} for own in ("ab", "cd")]
    assert find_rests(points, sites) == ({"other"}, set())
    assert find_rests(points, [*sites, {"a": "a", "c": "c"}]) == (set(), {"other"})


def test_other_is_found_although_two_classes_look_alike():
    points = {"bus": (-6, 0), "van": (0, 6), "opel": (6, 0), "saab": (6.3, 0)}
    sites = [dict.fromkeys(points, "other") | {name: name} for name in points]
    assert find_rests(points, sites) == ({"other"}, set())


def test_other_of_a_single_site_keeps_the_samples_that_no_site_names():
    sites = [rows(0).query("label < 'c'"), rows(1).query("label < 'c'"), rows(2, rest="bc")]
    public, test = rows(100, size=600)[COLUMNS], rows(101, rest="c")
    student = fedkd.distill(list(map(train, sites)), public, input_column=COLUMNS)
    is_right = student.predict(test[COLUMNS]) == test["label"]
    assert is_right[test["label"] == "other"].mean() > 0.6 and is_right.mean() > 0.8


@pytest.mark.parametrize("own", [("ab", "bc", "ac"), ("a", "b", "c"), ("abc", "a", "b")])
def test_flat_classes_are_not_nested(own):
    sites = [
        rows(seed).loc[lambda f, g=g: f["label"].isin(members(g))] for seed, g in enumerate(own)
    ]
    assert not distill(sites)[1]


def test_lists_declare_a_nesting_and_an_empty_one_keeps_a_class():
    sites = [rows(0, "ab"), rows(1, "ab"), rows(2)]
    declared = {f"any_{group}": members(group) for group in "ab"}
    accuracy, message = distill(sites, label_maps={0: declared, 1: declared})
    assert accuracy > 0.95 and not message
    _, message = distill(sites, label_maps={0: {"any_a": []}})
    assert "any_b" in message and "any_a" not in message


@pytest.mark.parametrize(
    ("label_maps", "match"),
    [
        ({0: {"a": ["a", "b"]}}, "circular: \"'a' includes 'a'"),
        ({0: {"a": ["b", "c"]}, 1: {"b": ["a", "c"]}}, "circular"),
        ({0: {"a": ["b", "d"]}}, "names 'd', but the classes are a, b, c"),
        ({0: {"x": ["a", "b"], "y": ["b", "c"]}}, "puts 'b' into two classes"),
    ],
)
def test_invalid_nesting_is_refused_before_any_teacher_is_asked(label_maps, match):
    def teacher(texts):
        pytest.fail("The teacher was asked.")

    with pytest.raises(ArgumentError, match=match):
        fedkd.distill([teacher] * 2, ["one", "two"], class_names=list("abc"), label_maps=label_maps)


def test_only_a_site_with_coarse_labels_is_scored_on_sums():
    probs = np.tile([0, 0.3, 0.3, 0.4], (3, 1))
    nesting = np.array([[0, 0, 0, -1], [-1] * 4, [0, 0, 0, -1]])
    summed = sum_by_site(probs, np.array([0, 3, 1]), np.arange(3), nesting)
    np.testing.assert_allclose(summed, [[0.6, 0, 0, 0.4], probs[1], probs[2]])


def fit(tmp_path, label_map, **overrides):
    sites = {"north": rows(0, "abc"), "south": rows(1), "east": rows(2)}
    teachers = {n: {"model": train(site), "num_train_samples": 270} for n, site in sites.items()}
    teachers["north"]["label_map"] = label_map
    tests = {"north": rows(3, "abc"), "south": rows(4), "east": rows(5)}
    return fedkd.fit(
        {name: {"train": site, "test": tests[name]} for name, site in sites.items()},
        teachers=teachers,
        public=rows(100, size=600)[COLUMNS],
        overrides={"run.output_dir": str(tmp_path), **overrides},
    )


@pytest.mark.whole_run
@pytest.mark.parametrize("masked", [False, True])
def test_run_scores_its_coarse_site_on_summed_probabilities(tmp_path, masked):
    declared = {f"any_{group}": members(group) for group in "abc"} if masked else {}
    settings = {"privacy.secure_aggregation": masked, "clients.evaluate_student": True}
    result = fit(tmp_path, declared, **settings)
    test = rows(101)
    assert np.mean(result.student.predict(test[COLUMNS]) == test["label"]) > 0.95
    assert result.sites.loc["north", ["student", "personalized"]].min() > 0.95
    assert read_result(result.seeds[0]).client_evaluation["scores"]["accuracy"] > 0.9
    assert "On all 9 fine classes" in result.verdict[0]
    codes = {warning.code for warning in result.warnings}
    assert ("nested_classes" in codes) != masked
    assert not codes & {"lost_classes", "unprotected_classes", "few_public_samples"}


@pytest.mark.slow
def test_masked_run_says_first_that_it_cannot_see_a_nesting(tmp_path):
    result = fit(tmp_path, {}, **{"privacy.secure_aggregation": True, "run.baselines": False})
    assert result.warnings[0].code == "unprotected_classes"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["coarse", "rest"])
def test_teachers_that_the_run_trains_are_resolved_too(tmp_path, kind):
    sites = {
        str(seed): rows(seed, **{kind: groups}) for seed, groups in enumerate(["ab", "bc", "ac"])
    }
    settings = {"run.output_dir": str(tmp_path), "run.baselines": False}
    result = fedkd.fit(sites, public=rows(100, size=600)[COLUMNS], overrides=settings)
    test = rows(101)
    assert np.mean(result.student.predict(test[COLUMNS]) == test["label"]) > 0.9


@pytest.mark.slow
@pytest.mark.parametrize("steps", [3, 5])
def test_class_in_the_middle_of_a_scale_is_no_other(tmp_path, steps):
    rng = np.random.default_rng(0)
    labels = rng.integers(steps, size=1200)
    frame = pd.DataFrame({"x": 4 * labels + rng.normal(size=1200), "y": rng.normal(size=1200)})
    frame["label"] = np.array(list("abcde"))[labels]
    middle = "abcde"[steps // 2]
    low, high = frame[:400], frame[400:800]
    sites = [low[low["label"] <= middle], high[high["label"] >= middle]]
    settings = {
        "run.output_dir": str(tmp_path),
        "run.baselines": False,
        "algorithm.name": "one-shot",
    }
    result = fedkd.fit(sites, public=frame[800:][["x", "y"]], overrides=settings)
    assert "nested_classes" not in {warning.code for warning in result.warnings}


def test_run_refuses_an_unknown_class_in_a_list(tmp_path):
    with pytest.raises(ModelError, match="names 'a9'"):
        fit(tmp_path, {"any_a": ["a0", "a9"]})
