"""Ground cost construction and validation for each label geometry."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fedkd.data.config import LabelsConfig
from fedkd.data.label_space import build_label_space
from fedkd.errors import ScenarioError
from fedkd.transport.ground_cost import LabelSpace
from tests.errors import codes, raises

NAMES = ("anger", "joy", "sadness")
COORDINATES = {"anger": (-0.4, 0.8), "joy": (0.9, 0.2), "sadness": (-0.9, -0.4)}


def space(names: tuple[str, ...] = NAMES, *, given: Any = None, **keys: Any) -> LabelSpace:
    return build_label_space(LabelsConfig(**keys), names, **(given or {}))


def distances(points: Any) -> np.ndarray:
    points = np.asarray(points, float)
    return np.array([[np.sqrt(((p - q) ** 2).sum()) for q in points] for p in points])


def test_one_hot_cost_is_sqrt2_between_distinct_classes() -> None:
    result = space(geometry="onehot", normalize=False)
    np.testing.assert_allclose(result.cost, np.sqrt(2) * (1 - np.eye(3)))
    assert result.coordinates is None


@pytest.mark.parametrize("power", [0.5, 1.0, 2.0])
def test_ordinal_cost_is_the_distance_to_the_power(power: float) -> None:
    result = space(geometry="ordinal", values=(0, 1, 3), power=power, normalize=False)
    np.testing.assert_allclose(result.cost[0], (0, 1, 3**power))
    np.testing.assert_array_equal(result.coordinates, [[0], [1], [3]])


def test_ordinal_values_by_name_match_values_in_class_order() -> None:
    by_name = {"sadness": 3, "anger": 0, "joy": 1, "another": 9}
    named, listed = (space(geometry="ordinal", values=v) for v in (by_name, (0, 1, 3)))
    np.testing.assert_array_equal(named.cost, listed.cost)
    with raises(ScenarioError, key="labels.values", suggestion="joy"):
        space(geometry="ordinal", values={"sadness": 3, "anger": 0, "jyo": 1})


def test_coordinates_by_name_are_order_independent() -> None:
    backwards = dict(reversed(COORDINATES.items()))
    listed = tuple(COORDINATES.values())
    costs = [
        space(geometry="coordinates", coordinates=given, normalize=False).cost
        for given in (COORDINATES, backwards, listed)
    ]
    for cost in costs:
        np.testing.assert_allclose(cost, distances(listed))


def test_hybrid_ground_cost_adds_the_squared_distances() -> None:
    result = space(geometry="hybrid", coordinates=COORDINATES, normalize=False)
    both = distances(tuple(COORDINATES.values())) ** 2 + 2 * (1 - np.eye(3))
    np.testing.assert_allclose(result.cost**2, both)
    np.testing.assert_array_equal(result.coordinates, list(COORDINATES.values()))


def test_class_names_are_embedded_as_words() -> None:
    vectors = {"very bad": [-1, 0], "very good": [1, 0]}
    given = {"embed": lambda texts: np.array([vectors[text] for text in texts])}
    result = space(("VeryBad", "VERY_GOOD"), given=given, geometry="embedding")
    assert result.names == ("VeryBad", "VERY_GOOD")
    np.testing.assert_array_equal(result.coordinates, list(vectors.values()))


def test_embeddings_are_scaled_to_unit_length() -> None:
    vectors = np.array([[3.0, 0.0], [0.0, 5.0], [-2.0, 0.0]])
    result = space(given={"embed": lambda names: vectors}, geometry="embedding", normalize=False)
    np.testing.assert_allclose(result.cost[0], (0, np.sqrt(2), 2))
    np.testing.assert_allclose(np.linalg.norm(result.coordinates, axis=1), 1)


@pytest.mark.parametrize("suffix", ["csv", "npy", "NPY"])
def test_cost_matrix_is_read_relative_to_the_current_directory(
    suffix: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    cost = np.array([[0, 1, 2.0], [1, 0, 4], [2, 4, 0]])
    if suffix != "csv":
        np.save("cost.npy", cost)
        Path("cost.npy").rename(f"cost.{suffix}")
    else:
        np.savetxt("cost.csv", cost, delimiter=",")
    result = space(geometry="matrix", matrix=f"cost.{suffix}", values=(0, 1, 2))
    np.testing.assert_allclose(result.cost, cost / 4)
    np.testing.assert_array_equal(result.coordinates, [[0], [1], [2]])


@pytest.mark.parametrize("geometry", ["onehot", "ordinal", "coordinates", "hybrid"])
def test_normalization_rescales_cost_to_unit_maximum(geometry: str) -> None:
    given = {"values": (5, 9, 1), "coordinates": COORDINATES}
    result = space(geometry=geometry, given=given)
    assert result.cost.max() == pytest.approx(1)


def test_scenario_class_coordinates_override_dataset_defaults() -> None:
    explicit = space(geometry="ordinal", values=(0, 1, 2), given={"values": (5, 9, 1)})
    np.testing.assert_array_equal(explicit.coordinates, [[0], [1], [2]])
    fallback = space(geometry="onehot", given={"coordinates": COORDINATES | {"fear": (0, 1)}})
    np.testing.assert_array_equal(fallback.coordinates, list(COORDINATES.values()))


def test_method_ground_cost_overrides_scenario_ground_cost() -> None:
    result = space(geometry="onehot", values=(0, 1, 2), given={"geometry": "ordinal"})
    assert result.geometry == "ordinal"
    assert result.cost[0, 2] == 2 * result.cost[0, 1]


def test_warns_about_uniform_ground_cost() -> None:
    assert codes(space(geometry="onehot").warnings) == ["uniform_ground_cost"]
    triangle = {"anger": (0.0, 0.0), "joy": (1.0, 0.0), "sadness": (0.5, 0.75**0.5)}
    assert space(geometry="coordinates", coordinates=triangle).warnings
    assert space(geometry="coordinates", coordinates=COORDINATES).warnings == ()


@pytest.mark.parametrize("geometry", ["onehot", "ordinal", "hybrid"])
def test_single_class_has_zero_ground_cost(geometry: str) -> None:
    result = space(("only",), geometry=geometry, values=(3,))
    np.testing.assert_array_equal(result.cost, [[0]])


NAN = float("nan")


@pytest.mark.parametrize(
    ("geometry", "positions", "fields"),
    [
        ("ordinal", {}, {"key": "labels.geometry"}),
        ("coordinates", {"values": (0, 1, 2)}, {"key": "labels.geometry"}),
        ("hybrid", {}, {"key": "labels.geometry"}),
        ("embedding", {}, {"key": "labels.encoder"}),
        ("matrix", {}, {"key": "labels.matrix"}),
        ("ordinal", {"values": (0, 1)}, {"key": "labels.values", "value": [0, 1]}),
        ("ordinal", {"values": (0, 1, 2, 3)}, {"key": "labels.values", "value": [0, 1, 2, 3]}),
        ("ordinal", {"values": (0, NAN, 1)}, {"key": "labels.values", "mentions": "joy"}),
        ("ordinal", {"values": (1, 1, 1)}, {"code": "zero_ground_cost"}),
    ],
)
def test_rejects_missing_or_invalid_class_positions(geometry, positions, fields) -> None:
    with raises(ScenarioError, **fields):
        space(geometry=geometry, **positions)


@pytest.mark.parametrize(
    ("coordinates", "value"),
    [
        ({"anger": (0.0,), "joy": (1.0,)}, ["anger", "joy"]),
        (((0.0,), (1.0,)), [(0.0,), (1.0,)]),
        (((0.0,), (1.0, 2.0), (1.0, 1.0)), [1, 2, 2]),
        (((0.0,), (np.inf,), (1.0,)), [np.inf]),
    ],
)
def test_rejects_incomplete_ragged_or_infinite_coordinates(coordinates, value) -> None:
    with raises(ScenarioError, key="labels.coordinates", value=value):
        space(geometry="coordinates", coordinates=coordinates)


@pytest.mark.parametrize(
    ("cost", "fields"),
    [
        (np.zeros((3, 3)), {"code": "zero_ground_cost"}),
        (np.ones((3, 3)) - np.eye(3) * 0.5, {"code": "invalid_ground_cost", "value": 0.5}),
        (
            np.array([[0, 1, 2.0], [1, 0, 3], [9, 3, 0]]),
            {"code": "invalid_ground_cost", "value": 2},
        ),
        (
            np.array([[0, -1, 2.0], [-1, 0, 3], [2, 3, 0]]),
            {"code": "invalid_ground_cost", "value": -1},
        ),
        (np.array([[0, NAN, 2], [NAN, 0, 3], [2, 3, 0]]), {"code": "invalid_ground_cost"}),
        (np.ones((2, 2)) - np.eye(2), {"key": "labels.matrix", "value": (2, 2)}),
        (np.ones((3, 4)), {"key": "labels.matrix", "value": (3, 4)}),
        (1j * np.ones((3, 3)), {"key": "labels.matrix", "mentions": "complex128"}),
    ],
)
def test_rejects_invalid_cost_matrix(cost: np.ndarray, fields: dict, tmp_path: Path) -> None:
    np.save(tmp_path / "cost.npy", cost)
    with raises(ScenarioError, **fields):
        space(geometry="matrix", matrix=str(tmp_path / "cost.npy"))


@pytest.mark.parametrize(
    ("name", "text"), [("cost.csv", "a,b\nc,d\n"), ("cost.npy", "no array"), ("cost.txt", "0")]
)
def test_rejects_missing_or_unreadable_cost_matrix(name: str, text: str, tmp_path: Path) -> None:
    (tmp_path / name).write_text(text)
    for file in (tmp_path / name, tmp_path / "absent.csv"):
        with raises(ScenarioError, key="labels.matrix", value=str(file)):
            space(geometry="matrix", matrix=str(file))


def test_matrix_with_headers_is_reordered_by_class_name(tmp_path: Path) -> None:
    names, file = space().names, tmp_path / "cost.csv"
    order = names[::-1]
    lines = [",".join(["", *order])]
    for one in order:
        cells = [abs(names.index(one) - names.index(other)) for other in order]
        lines.append(",".join([one, *map(str, cells)]))
    file.write_text("\n".join(lines))
    cost = space(geometry="matrix", matrix=str(file), normalize=False).cost
    assert cost[0].tolist() == list(range(len(names)))
    file.write_text("\n".join(lines[:-1]))
    with raises(ScenarioError, key="labels.matrix", mentions=names[0]):
        space(geometry="matrix", matrix=str(file))


@pytest.mark.parametrize(
    ("text", "valid"),
    [
        ("kind,anger,joy,sadness\nanger,0,1,2\njoy,1,0,3\nsadness,2,3,0\n", True),
        (";anger;joy;sadness\nanger;0;1;2\njoy;1;0;3\nsadness;2;3;0\n", True),
        (",anger,joy,sadness\nanger,0,1,2,4\njoy,1,0,3\nsadness,2,3,0\n", False),
        (",anger,joy,sadness\nanger,0,1,2\nanger,0,1,2\njoy,1,0,3\nsadness,2,3,0\n", False),
        (",anger,joy,joy,sadness\nanger,0,1,1,2\njoy,1,0,0,3\nsadness,2,3,3,0\n", False),
    ],
)
def test_matrix_csv_accepts_common_dialects_but_not_ragged_or_duplicate_entries(
    text, valid, tmp_path: Path
) -> None:
    file = tmp_path / "cost.csv"
    file.write_text(text)
    if valid:
        cost = space(geometry="matrix", matrix=str(file), normalize=False).cost
        assert cost.tolist() == [[0, 1, 2], [1, 0, 3], [2, 3, 0]]
    else:
        with raises(ScenarioError, key="labels.matrix", value=str(file)):
            space(geometry="matrix", matrix=str(file))


@pytest.mark.filterwarnings("error")
def test_ground_cost_overflow_raises_without_numpy_warning() -> None:
    with raises(ScenarioError, code="invalid_ground_cost", value=np.inf):
        space(geometry="ordinal", values=(0, 1, 9), power=2000)


def test_rejects_cost_exponent_with_explicit_cost_matrix(tmp_path: Path) -> None:
    np.save(tmp_path / "cost.npy", np.ones((3, 3)) - np.eye(3))
    with raises(ScenarioError, key="labels.power", value=2):
        space(geometry="matrix", matrix=str(tmp_path / "cost.npy"), power=2)


@pytest.mark.parametrize("vectors", [np.zeros((3, 4)), np.full((3, 2), NAN)])
def test_rejects_invalid_label_embeddings(vectors: np.ndarray) -> None:
    with raises(ScenarioError, key="labels.encoder"):
        space(geometry="embedding", given={"embed": lambda names: vectors})


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_cost_matrix_is_read_from_an_excel_export(encoding: str, tmp_path: Path) -> None:
    (file := tmp_path / "cost.csv").write_text("0;0,5;1,5\n0,5;0;1,5\n1,5;1,5;0\n", encoding)
    cost = space(geometry="matrix", matrix=str(file), normalize=False).cost
    assert cost.tolist() == [[0, 0.5, 1.5], [0.5, 0, 1.5], [1.5, 1.5, 0]]
