"""Read an estimator that the user saved, in any version of scikit-learn that can be converted.

Unlike a student's file (:mod:`.estimator_file`), it is trusted, and can run code as it loads.
"""

import json
import pickle
import warnings
from importlib import import_module
from pathlib import Path
from typing import Any, BinaryIO
from zipfile import ZipFile

import sklearn
from joblib import numpy_pickle, numpy_pickle_utils
from sklearn.exceptions import InconsistentVersionWarning

from fedkd.models.tabular.estimator_file import SCHEMA_FILE, schema_nodes, to_archive
from fedkd.models.tabular.estimator_upgrade import (
    LOSS_MODULE,
    ConversionError,
    is_earlier_version,
    numeric_features,
    upgrade_archive,
    upgrade_estimator,
    with_split_kinds,
)

_STAMP = "_sklearn_version"
_TREE = import_module("sklearn.tree._tree").Tree


class _Versions:
    """The versions of scikit-learn that saved the parts of one file."""

    def __init__(self) -> None:
        self.has_earlier = False

    def accept(self, kind: str, version: str) -> str:
        """Note the version of a class's object, and return the one that it is converted to."""
        is_current = version.split(".")[:2] == sklearn.__version__.split(".")[:2]
        self.has_earlier |= is_earlier_version(version)
        # Other libraries' classifiers have this one, which has always been just a list of classes.
        if not (is_current or is_earlier_version(version) or kind == "LabelEncoder"):
            raise ConversionError(f"it was saved with scikit-learn {version}")
        return str(sklearn.__version__)


class _Unpickler(numpy_pickle.NumpyUnpickler):  # type: ignore[misc]  # untyped
    """Converts compiled objects, which cannot be constructed from their earlier form."""

    dispatch = numpy_pickle.NumpyUnpickler.dispatch.copy()

    def __init__(self, stream: BinaryIO, versions: _Versions) -> None:
        super().__init__("", stream, ensure_native_byte_order=True)
        self._versions = versions

    def find_class(self, module: str, name: str) -> Any:
        return super().find_class(LOSS_MODULE if module == "_loss" else module, name)

    def load_reduce(self) -> None:
        function, arguments = self.stack[-2:]
        if function is _TREE and len(arguments) == 3:
            self.stack[-1] = (*arguments, numeric_features(arguments[0]))
        super().load_reduce()

    def load_build(self) -> None:
        owner, state = self.stack[-2:]
        if isinstance(owner, numpy_pickle.NumpyArrayWrapper) and state["dtype"].hasobject:
            # An array of objects, such as boosted trees, follows as a pickle of its own.
            self.stack[-2:] = [_Unpickler(self.file_handle, self._versions).load()]
            return
        if isinstance(owner, _TREE):
            state["nodes"] = with_split_kinds(state["nodes"])
        elif isinstance(state, dict) and _STAMP in state:
            state[_STAMP] = self._versions.accept(type(owner).__name__, state[_STAMP])
        super().load_build()

    dispatch[pickle.REDUCE[0]] = load_reduce
    dispatch[pickle.BUILD[0]] = load_build


def read_user_file(file: Path) -> Any:
    """Load a file of ``skops.io.dump``, ``joblib.dump`` or ``pickle.dump``.

    Raises:
        ConversionError: If it would not predict as it did, or nothing is known about its version.
    """
    versions = _Versions()
    read = _read_skops if file.suffix.lower() == ".skops" else _read_pickle
    try:
        with warnings.catch_warnings(action="error", category=InconsistentVersionWarning):
            model = read(file, versions)
    except InconsistentVersionWarning as part:  # Some object has unpickled it by itself.
        raise ConversionError(
            f"a part is of scikit-learn {part.original_sklearn_version}"
        ) from part
    if versions.has_earlier:
        upgrade_estimator(model)
    return model


def _read_pickle(file: Path, versions: _Versions) -> Any:
    decompress = numpy_pickle_utils._validate_fileobject_and_memmap
    with file.open("rb") as raw, decompress(raw, str(file)) as (stream, _):
        return _Unpickler(stream, versions).load()


def _read_skops(file: Path, versions: _Versions) -> Any:
    with ZipFile(file) as saved:
        members = {name: saved.read(name) for name in saved.namelist()}
    schema = json.loads(members.pop(SCHEMA_FILE))
    for node in schema_nodes(schema):
        match node:
            case {"content": {"content": {"_sklearn_version": stamp}}}:
                version = versions.accept(node["__class__"], json.loads(stamp["content"]))
                stamp["content"] = json.dumps(version)
    upgrade_archive(schema_nodes(schema), members)
    archive = to_archive(schema, members)
    skops = import_module("skops.io")  # slow import
    return skops.loads(archive, trusted=skops.get_untrusted_types(data=archive))
