"""The strict reader of the JSON files in a saved model's directory."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from fedkd._utils.file_access import is_file
from fedkd._utils.files import read_json
from fedkd.errors import ModelError


def corrupt_model_error(key: str, path: Path, reason: str) -> ModelError:
    """Return the error for a saved model whose component ``key`` is invalid."""
    message = f"Cannot read $key of the saved model at $value: {reason}."
    return ModelError(message, key=key, value=str(path), hint="Restore or retrain the model.")


def read_record[T](file: Path, parse: Callable[[Any], T]) -> T | None:
    """Return what ``parse`` makes of a JSON file's contents, or None if there is no such file.

    Raises:
        ModelError: If the file is not JSON, or ``parse`` fails. A damaged file has no default.
    """
    if not is_file(file):
        return None
    try:
        return parse(read_json(file))
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
        # The repr of a decoding error would quote the whole file.
        reason = f"it is damaged ({type(error).__name__}: {error})"
        raise corrupt_model_error(file.name, file, reason) from error
