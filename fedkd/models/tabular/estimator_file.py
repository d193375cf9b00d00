"""Read a scikit-learn estimator from an untrusted skops file.

skops executes no code from a file, but it restores any state. Trees are then traversed by compiled
code without bounds checks, so a wrong index would crash the process and a cycle would hang it.
The archive is therefore checked before skops reads it, and the estimator before it predicts.
"""

import io
import json
import math
import re
import warnings
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import numpy as np
from sklearn import dummy, ensemble, linear_model, naive_bayes, neighbors, tree
from sklearn.exceptions import InconsistentVersionWarning

from fedkd._utils.arrays import AnyArray
from fedkd._utils.model_records import corrupt_model_error
from fedkd.cache.keys import digest
from fedkd.cache.memory import SizedCache
from fedkd.models.determinism import single_thread
from fedkd.models.serialization import check_library_version
from fedkd.models.tabular.estimator_upgrade import (
    EARLIER_TYPES,
    LEAF,
    NO_CATEGORIES,
    NUMERIC_SPLIT,
    ConversionError,
    is_earlier_version,
    upgrade_archive,
    upgrade_estimator,
)

SCHEMA_FILE = "schema.json"
MAX_EXPANSION = 16  # bytes read per byte of the file, since nodes can share an array
MAX_CACHED_BYTES = 2**26  # of files, for all clients of a process together
_TREE = "sklearn.tree._tree.Tree"
_PREDICTOR = "sklearn.ensemble._hist_gradient_boosting.predictor.TreePredictor"
# For each of skops's node types, the Python types that the supported estimators contain.
_ALLOWED_TYPES = {
    "JsonNode": r"builtins\.str",
    "DictNode": r"builtins\.dict",
    "ListNode": r"builtins\.list",
    "TupleNode": r"builtins\.tuple",
    "TypeNode": r"builtins\.(str|int)",
    "NdArrayNode": r"numpy\.(ndarray|bool_?|u?int\d+|float\d+)",
    "TreeNode": re.escape(_TREE),
    "LossNode": r"(sklearn\._loss\.)?_loss\.Cy\w+",  # older scikit-learn omits the package
    "ObjectNode": r"sklearn\.(_loss\.(loss|link)\.\w+|[\w.]+\.(\w+Classifier|DecisionTreeRegressor"
    r"|LogisticRegression|GaussianNB|LabelEncoder|_BinMapper|TreePredictor))",
}
# Random generators only matter for training, and search trees can be rebuilt.
_UNUSED_TYPES = re.compile(r"numpy\.random\..+|sklearn\.[\w.]+\.(KDTree|BallTree)")
_NONE = {"__loader__": "JsonNode", "__module__": "builtins", "__class__": "str", "content": "null"}


def read_estimator(file: Path, num_features: int, num_classes: int) -> Any:
    """Load a supported estimator that is safe to predict with, or None if none was fitted.

    Args:
        file: Written by ``skops.io.dump``.
        num_features: Number of columns that the estimator will be given.
        num_classes: Upper bound of the class indices that it may predict.

    Raises:
        ModelError: If the file is damaged, has other types or inconsistent arrays, or is in the
            format of a version of scikit-learn that cannot be converted.
    """
    try:
        # The checks decide whether an estimator from another version can be used.
        estimator = _load_upgraded(_checked_archive(file, num_features), [_TREE, _PREDICTOR])
        if estimator is not None:
            _check_estimator(estimator, num_features, num_classes)
    except Exception as error:  # An arbitrary state can make the libraries raise anything.
        check_saved_versions(file, allow_earlier=not isinstance(error, ConversionError))
        raise corrupt_model_error("estimator", file, str(error)[:200].rstrip(".")) from error
    return estimator


def read_shared_estimator(file: Path, num_features: int, num_classes: int) -> Any:
    """Like :func:`read_estimator`, but reuse the result while the file has the same content.

    A client loads its teacher for every request, and reading a forest takes as long as fitting it.
    Callers must not modify the result.
    """
    estimator, _ = _cached_estimators(file, num_features, num_classes, digest(file))
    return estimator


def _read_with_size(file: Path, num_features: int, num_classes: int, _: str) -> tuple[Any, int]:
    return read_estimator(file, num_features, num_classes), file.stat().st_size


_cached_estimators = SizedCache(_read_with_size, lambda result: result[1], MAX_CACHED_BYTES)


def read_trusted_estimator(file: Path, trusted: list[str], features: Any) -> Any:
    """Load any estimator without checking its arrays, and convert an earlier version's form.

    Args:
        file: Written by ``skops.io.dump``.
        trusted: The types that it may have, besides those that skops trusts.
        features: Made-up rows, on which a converted estimator shows whether it lacks an attribute.
    """
    trusted = [*trusted, *EARLIER_TYPES]  # They remain when it is saved again.
    sklearn_version, _ = _saved_versions(file)
    if not is_earlier_version(sklearn_version):
        return import_module("skops.io").load(file, trusted=trusted)
    schema, members = _read_archive(file)
    upgrade_archive(schema_nodes(schema), members)
    estimator = _load_upgraded(to_archive(schema, members), trusted)
    # A ValueError only means that it refuses such rows.
    with single_thread(), suppress(ValueError), warnings.catch_warnings(action="ignore"):
        estimator.predict_proba(features)
    return estimator


def _load_upgraded(archive: bytes, trusted: list[str]) -> Any:
    skops = import_module("skops.io")  # slow import
    with warnings.catch_warnings(action="ignore", category=InconsistentVersionWarning):
        estimator = skops.loads(archive, trusted=trusted)
    upgrade_estimator(estimator)
    return estimator


def check_saved_versions(file: Path, *, allow_earlier: bool) -> None:
    """Raise :class:`ModelError` if another release of scikit-learn or skops wrote a skops file.

    Args:
        file: Written by ``skops.io.dump``.
        allow_earlier: Whether to accept the releases of scikit-learn whose form is converted.
    """
    sklearn_version, skops_version = _saved_versions(file)
    if not (allow_earlier and is_earlier_version(sklearn_version)):
        check_library_version("estimator", file, "scikit-learn", sklearn_version)
    check_library_version("estimator", file, "skops", skops_version)


def _saved_versions(file: Path) -> tuple[object, object]:
    """Return the versions of scikit-learn and skops that a file names, or None for each."""
    try:
        schema, _ = _read_archive(file)
        states = (
            node["content"] for node in schema_nodes(schema) if node["__loader__"] == "DictNode"
        )
        stamps = [state["_sklearn_version"] for state in states if "_sklearn_version" in state]
        sklearn_version = json.loads(stamps[0]["content"]) if stamps else None
        return sklearn_version, schema["_skops_version"]
    except Exception:  # The file is damaged, which its loader reports.
        return None, None


def _require(condition: object, problem: str) -> None:
    if not condition:
        raise ValueError(problem)


def _read_archive(file: Path) -> tuple[Any, dict[str, bytes]]:
    """Return the schema of a skops archive, and its other members by name."""
    size = file.stat().st_size
    with ZipFile(file) as archive:
        _require(sum(entry.file_size for entry in archive.infolist()) <= size, "it is compressed")
        members = {name: archive.read(name) for name in set(archive.namelist())}
    return json.loads(members.pop(SCHEMA_FILE)), members


def _checked_archive(file: Path, num_features: int) -> bytes:
    """Return a copy of a skops archive in the current form, which can be constructed safely."""
    schema, members = _read_archive(file)
    max_bytes = MAX_EXPANSION * file.stat().st_size
    _check_archive(schema, members, num_features, max_bytes)  # also bounds the conversion's memory
    if upgrade_archive(schema_nodes(schema), members):
        _check_archive(schema, members, num_features, max_bytes)
    return to_archive(schema, members)


def _check_archive(
    schema: Any, members: dict[str, bytes], num_features: int, max_bytes: int
) -> None:
    """Remove the unused nodes in place, and refuse any other that is unsafe to construct."""
    num_bytes = 0
    for index, node in enumerate(schema_nodes(schema), start=1):
        if _UNUSED_TYPES.fullmatch(_type_name(node)):
            node.clear()
            node.update(_NONE)
        _check_node(node, num_features)
        # skops replaces a node by an earlier one with the same ID, which would evade the checks.
        node["__id__"] = index
        if node["__loader__"] == "NdArrayNode" and node["type"] == "numpy":
            num_bytes += len(members[node["file"]])
    _require(num_bytes <= max_bytes, "it repeats its arrays too often")
    for data in members.values():
        _check_array_size(data)


def to_archive(schema: Any, members: dict[str, bytes]) -> bytes:
    """Return the skops archive that has a schema and other members."""
    copy = io.BytesIO()
    with ZipFile(copy, "w") as archive:
        archive.writestr(SCHEMA_FILE, json.dumps(schema))
        for name, data in members.items():
            archive.writestr(name, data)
    return copy.getvalue()


def schema_nodes(value: Any) -> Iterator[dict[str, Any]]:
    """Yield the nodes of a skops schema, each before its children."""
    if isinstance(value, dict):
        if "__loader__" in value:
            yield value
        else:
            _require("__id__" not in value, "it has a reference to another node")
        value = list(value.values())
    if isinstance(value, list):
        for child in value:
            yield from schema_nodes(child)


def _type_name(node: dict[str, Any]) -> str:
    return f"{node['__module__']}.{node['__class__']}"


def _check_node(node: dict[str, Any], num_features: int) -> None:
    name = _type_name(node)
    allowed = _ALLOWED_TYPES.get(node["__loader__"])
    _require(allowed and re.fullmatch(allowed, name), f"it has the unsupported type {name}")
    if name == _TREE:
        # Its constructor allocates one class count per output and one category count per
        # feature, however many there are. `_check_tree` checks those counts.
        arguments = node["__reduce__"]["args"]["content"]
        _require(_is_number(arguments[0], num_features), "a tree expects other features")
        _require(_is_number(arguments[2], 1), "a tree has several outputs")


def _is_number(node: dict[str, Any], number: int) -> bool:
    return (node["__loader__"], node["content"]) == ("JsonNode", str(number))


def _check_array_size(data: bytes) -> None:
    """Check that no dimension in the header of an .npy file promises more than the file holds."""
    stream = io.BytesIO(data)
    _require(np.lib.format.read_magic(stream) == (1, 0), "an array has an unknown format")
    shape, _, dtype = np.lib.format.read_array_header_1_0(stream)
    size = math.prod(max(abs(length), 1) for length in (*shape, dtype.itemsize))
    _require(size <= len(data), "an array is larger than its file")


def _check_estimator(estimator: Any, num_features: int, num_classes: int) -> None:
    classes = estimator.classes_
    are_indices = classes.ndim == 1 and classes.dtype.kind in "iu" and len(classes) > 0
    _require(are_indices and np.isin(classes, range(num_classes)).all(), "its classes are unknown")
    _require(len(np.unique(classes)) == len(classes), "its classes repeat")
    _require(estimator.n_features_in_ == num_features > 0, "it expects other features")
    if hasattr(estimator, "n_jobs"):
        estimator.n_jobs = None  # The file must not choose how many threads start.
    check = _CHECKS[type(estimator)]
    check(estimator, num_features, len(classes))
    with single_thread(), np.errstate(all="ignore"):
        probs = estimator.predict_proba(np.zeros((2, num_features)))
    _require(probs.shape == (2, len(classes)), "it predicts other classes")


def _check_branches(
    is_leaf: AnyArray, left: AnyArray, right: AnyArray, feature: AnyArray, num_features: int
) -> None:
    """Check that every path from the root ends in a leaf. All arrays have shape (num_nodes,)."""
    _require(is_leaf.ndim == 1 and len(is_leaf) > 0, "a tree has no nodes")
    parents = np.flatnonzero(~is_leaf)
    children = np.stack([left[parents], right[parents]])
    has_one_parent = np.array_equal(np.sort(children, axis=None), np.arange(1, len(is_leaf)))
    # scikit-learn numbers each node after its parent, which rules out cycles.
    _require(has_one_parent and (children > parents).all(), "a tree's nodes do not form a tree")
    used = feature[parents]
    _require(((used >= 0) & (used < num_features)).all(), "a tree splits on an unknown feature")


def _check_outputs(estimator: Any, num_classes: int) -> None:
    is_consistent = estimator.n_outputs_ == 1 and np.array_equal(estimator.n_classes_, num_classes)
    _require(is_consistent, "its parts have different classes")


def _check_tree(estimator: Any, num_features: int, num_values: int) -> None:
    nodes = estimator.tree_
    _require(f"{type(nodes).__module__}.{type(nodes).__name__}" == _TREE, "a tree is missing")
    _require(nodes.node_count == nodes.capacity > 0, "a tree has the wrong number of nodes")
    _require(nodes.value.shape[1:] == (1, num_values), "a tree has the wrong number of values")
    left = nodes.children_left
    _check_branches(left == LEAF, left, nodes.children_right, nodes.feature, num_features)
    depth = nodes.compute_node_depths().max() - 1
    _require(depth <= nodes.max_depth <= nodes.node_count, "a tree has the wrong depth")
    _check_numeric_features(estimator)
    # Categories are one-hot encoded. Only a categorical split reads its `left_cat_bitset`.
    kinds = nodes.split_kind
    is_numeric = (kinds == NUMERIC_SPLIT) | ((kinds == LEAF) & (left == LEAF))
    _require(is_numeric.all(), "it has categorical splits")
    _require((nodes._n_categories == NO_CATEGORIES).all(), "it has categorical features")


def _check_numeric_features(estimator: Any) -> None:
    """Refuse a tree or forest whose encoder of categories could change the width of the rows."""
    for name in ("is_categorical_", "_preprocessor"):
        _require(getattr(estimator, name, None) is None, "it has categorical features")


def _check_tree_classifier(estimator: Any, num_features: int, num_classes: int) -> None:
    _require(isinstance(estimator, tree.DecisionTreeClassifier), "a tree is missing")
    _check_outputs(estimator, num_classes)
    _check_tree(estimator, num_features, num_classes)


def _check_forest(forest: Any, num_features: int, num_classes: int) -> None:
    _check_outputs(forest, num_classes)
    _check_numeric_features(forest)
    for estimator in forest.estimators_:
        _check_tree_classifier(estimator, num_features, num_classes)


def _num_scores(num_classes: int) -> int:
    """Return the number of logits, of which two classes need only one."""
    return 1 if num_classes == 2 else num_classes


def _check_boosting(boosting: Any, num_features: int, num_classes: int) -> None:
    width = _num_scores(num_classes)
    stages = boosting.estimators_
    is_consistent = stages.shape[1:] == (width,) and boosting.n_trees_per_iteration_ == width
    _require(is_consistent, "it has the wrong number of trees")
    for estimator in stages.flat:
        _require(isinstance(estimator, tree.DecisionTreeRegressor), "a tree is missing")
        _check_tree(estimator, num_features, 1)
    if not isinstance(boosting.init_, str):
        _check_constant(boosting.init_, num_features, num_classes)
    # The trees are added to this array in place.
    initial = boosting._raw_predict_init(np.zeros((2, num_features)))
    _require(initial.shape == (2, width), "its loss is for other classes")


def _check_histogram_boosting(boosting: Any, num_features: int, num_classes: int) -> None:
    width = _num_scores(num_classes)
    _require(boosting.n_trees_per_iteration_ == width, "it has the wrong number of trees")
    _check_shapes(boosting, _baseline_prediction=(1, width))
    _check_shapes(boosting._bin_mapper, is_categorical_=(num_features,))
    # Either would let other values than the encoded rows reach the trees.
    _require(boosting._preprocessor is None and not hasattr(boosting, "_in_fit"), "it is unfitted")
    _require(not boosting._bin_mapper.is_categorical_.any(), "it has categorical features")
    for stage in boosting._predictors:
        _require(len(stage) == width, "it has the wrong number of trees")
        for predictor in stage:
            nodes = predictor.nodes
            # Categories are one-hot encoded, so no split needs the bitsets.
            _require(not nodes["is_categorical"].any(), "it has categorical splits")
            is_leaf = nodes["is_leaf"] != 0
            left = nodes["left"]
            _check_branches(is_leaf, left, nodes["right"], nodes["feature_idx"], num_features)


def _check_shapes(owner: Any, **shapes: tuple[int, ...]) -> None:
    for name, shape in shapes.items():
        array = getattr(owner, name)
        is_numeric = isinstance(array, np.ndarray) and array.dtype.kind in "biuf"
        _require(is_numeric and array.shape == shape, f"{name} must have shape {shape}")


def _check_constant(estimator: Any, num_features: int, num_classes: int) -> None:
    is_prior = isinstance(estimator, dummy.DummyClassifier) and estimator._strategy == "prior"
    _require(is_prior, "its baseline is not a class prior")
    _check_outputs(estimator, num_classes)
    _check_shapes(estimator, class_prior_=(num_classes,))


def _check_linear(estimator: Any, num_features: int, num_classes: int) -> None:
    width = _num_scores(num_classes)
    _check_shapes(estimator, coef_=(width, num_features), intercept_=(width,))


def _check_naive_bayes(estimator: Any, num_features: int, num_classes: int) -> None:
    shape = (num_classes, num_features)
    _check_shapes(estimator, theta_=shape, var_=shape, class_prior_=(num_classes,))


def _refit_neighbors(estimator: Any, num_features: int, num_classes: int) -> None:
    """Rebuild the search tree from the samples, which also validates the hyperparameters."""
    num_samples = len(estimator._y)
    _check_shapes(estimator, _fit_X=(num_samples, num_features), _y=(num_samples,))
    estimator.fit(estimator._fit_X, estimator.classes_[estimator._y])


_CHECKS = {
    ensemble.HistGradientBoostingClassifier: _check_histogram_boosting,
    ensemble.GradientBoostingClassifier: _check_boosting,
    ensemble.RandomForestClassifier: _check_forest,
    ensemble.ExtraTreesClassifier: _check_forest,
    tree.DecisionTreeClassifier: _check_tree_classifier,
    linear_model.LogisticRegression: _check_linear,
    neighbors.KNeighborsClassifier: _refit_neighbors,
    naive_bayes.GaussianNB: _check_naive_bayes,
    dummy.DummyClassifier: _check_constant,
}
