"""Translation of pydantic validation errors into :class:`~fedkd.errors.ScenarioError`."""

import re
import tomllib
from collections.abc import Collection, Iterable, Sequence
from functools import cache
from pathlib import Path
from typing import Annotated, Any, Literal, get_args, get_origin

from pydantic import BaseModel, Field
from pydantic_core import ErrorDetails

from fedkd._utils.files import MAX_NAME_LENGTH
from fedkd.config import BaseConfig
from fedkd.errors import ScenarioError, StructuredError, closest

NAME_PATTERN = r"^[A-Za-z0-9][A-Za-z0-9._-]*$"
FolderName = Annotated[str, Field(pattern=NAME_PATTERN, max_length=MAX_NAME_LENGTH)]
_LIST = "a list"
_TABLE = "a table"
# Completes "... must be" for each pydantic error type; the fields come from the error's `ctx`.
_REQUIREMENTS = {
    **dict.fromkeys(("int_type", "int_parsing", "int_from_float"), "an integer"),
    **dict.fromkeys(("float_type", "float_parsing"), "a number"),
    **dict.fromkeys(("bool_type", "bool_parsing"), "true or false"),
    **dict.fromkeys(("tuple_type", "list_type"), _LIST),
    **dict.fromkeys(("dict_type", "model_type"), _TABLE),
    "string_type": "a string",
    "finite_number": "finite",
    "literal_error": "{expected}",
    "greater_than": "greater than {gt}",
    "greater_than_equal": "at least {ge}",
    "less_than": "less than {lt}",
    "less_than_equal": "at most {le}",
    "too_short": "a list of length {min_length} or more",
    "too_long": "a list of length {max_length} or less",
    "string_too_short": "a string of length {min_length} or more",
    "string_too_long": "at most {max_length} characters long",
    "string_pattern_mismatch": "a string that matches {pattern}",
}
# pydantic inserts the name of the union member that it tried into an error's location.
_UNION_MEMBER = re.compile(r"(constrained-|[\w-]+\[).*|int|float|str|bool")
_DISCRIMINATOR_KEYS = ("model", "name", "by")


def translate_errors(
    details: Iterable[ErrorDetails], model: type[BaseModel], path: str = ""
) -> ScenarioError:
    """Convert pydantic's errors into one error per invalid key, with unknown keys first.

    Args:
        details: The result of ``ValidationError.errors()``.
        model: The class that was validated.
        path: Key path of the validated table, such as ``"method.0"``; empty for a whole file.
    """
    groups: dict[tuple[str, ...], list[ErrorDetails]] = {}
    for detail in details:
        location = tuple(p for p in map(str, detail["loc"]) if not _UNION_MEMBER.fullmatch(p))
        groups.setdefault(location, []).append(detail)
    # If one item of a list is invalid, errors about the list as a whole are only consequences.
    parents = {location[:length] for location in groups for length in range(len(location))}
    errors = [
        error
        for location, group in groups.items()
        if location not in parents
        for error in _translate(group, model, location, path).flatten()
    ]
    errors.sort(key=lambda error: error.code != "unknown_key")
    return ScenarioError.from_errors(errors)


def suggest(word: str, choices: Collection[str]) -> str | None:
    """Return the choice that ``word`` probably means: a known synonym, else a similar spelling."""
    synonyms = {}
    for synonym, names in _synonyms().items():
        valid = [name for name in names if name in choices]
        if valid:
            synonyms[synonym] = valid[0]
    misspelled = closest(word, synonyms) or ""
    return synonyms.get(word.lower()) or closest(word, choices) or synonyms.get(misspelled)


@cache
def _synonyms() -> dict[str, list[str]]:
    file = Path(__file__).with_name("key_synonyms.toml")
    return tomllib.loads(file.read_text(encoding="utf-8"))


def valid_keys_at(model: type[BaseModel], location: Sequence[str]) -> list[str]:
    """Return the valid keys of the table at ``location``, or an empty list if it is not a table."""
    table = nested_config_type(_annotation_at(model, location))
    return list(_annotations(table))


def nested_config_type(annotation: Any) -> type[BaseModel] | None:
    """Return the first pydantic model inside a type annotation, or None if there is none."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return annotation
    return next(filter(None, map(nested_config_type, get_args(annotation))), None)


def _annotations(table: type[BaseModel] | None) -> dict[str, Any]:
    fields = table.model_fields if table else {}
    return {field.alias or name: field.annotation for name, field in fields.items()}


def _annotation_at(model: type[BaseModel], location: Sequence[str]) -> Any:
    annotation: Any = model
    for part in location:
        if not part.isdecimal():
            annotation = _annotations(nested_config_type(annotation)).get(part)
    return annotation


def _literal_values(annotation: Any) -> list[str]:
    if get_origin(annotation) is Literal:
        return [value for value in get_args(annotation) if isinstance(value, str)]
    return [value for member in get_args(annotation) for value in _literal_values(member)]


def _translate(
    group: Sequence[ErrorDetails], model: type[BaseModel], location: Sequence[str], path: str
) -> StructuredError:
    """Translate the pydantic errors of one config key (several if its type is a union)."""
    key = ".".join([path, *location] if path else location)
    detail = next((detail for detail in group if detail["type"] not in _REQUIREMENTS), None)
    if detail is None:
        return _invalid_value(group, key, _annotation_at(model, location))
    if detail["type"] == "missing":
        table = nested_config_type(_annotation_at(model, location[:-1]))
        return _missing_key(key, detail["input"], table)
    if detail["type"] == "extra_forbidden":
        unknown = _unknown_key(key, detail["input"], valid_keys_at(model, location[:-1]))
        unknown.suggestion = _find_in_tables(model, key, detail["input"]) or unknown.suggestion
        if issubclass(model, BaseConfig) and not unknown.suggestion:
            unknown.hint = " ".join(filter(None, (model.unknown_key_hint, unknown.hint))) or None
        return unknown
    cause = detail.get("ctx", {}).get("error")
    if isinstance(cause, StructuredError):
        for error in cause.flatten():
            error.key = _join_keys(key, error.key)
        return cause
    reason = str(cause or detail["msg"]).rstrip(".")
    message = f"$key is invalid: {reason}." if key else f"{reason}."
    return ScenarioError(message, key=key or None, value=detail["input"], code="invalid_value")


def _missing_key(key: str, values: Any, table: type[BaseModel] | None) -> ScenarioError:
    # pydantic does not report a misspelled required key if the table allows extra keys.
    if table and table.model_config.get("extra") == "allow" and isinstance(values, dict):
        required = key.rpartition(".")[2]
        valid_keys = list(_annotations(table))
        for name, value in values.items():
            # Stricter than `suggest`, since most extra keys are valid model or method settings.
            is_synonym = required in _synonyms().get(name, ())
            if name not in valid_keys and (is_synonym or closest(name, [required])):
                return _unknown_key(key.removesuffix(required) + name, value, valid_keys)
    return ScenarioError("The required key $key is missing.", key=key, code="missing_key")


def _unknown_key(key: str, value: object, valid_keys: Sequence[str]) -> ScenarioError:
    suggestion = suggest(key.rpartition(".")[2], valid_keys)
    hint = None
    if valid_keys and not suggestion:
        hint = f"Valid keys are: {', '.join(valid_keys)}."
    return ScenarioError(
        "Unknown key $key.",
        key=key,
        value=value,
        code="unknown_key",
        suggestion=suggestion,
        hint=hint,
    )


def _find_in_tables(model: type[BaseModel], key: str, value: object) -> str | None:
    """Return the full path of a top-level key that belongs in exactly one of the tables."""
    if isinstance(value, dict | list | tuple):  # This is more likely a misspelled table.
        return None
    tables = [name for name in _annotations(model) if key in valid_keys_at(model, [name])]
    return f"{tables[0]}.{key}" if len(tables) == 1 else None


def _invalid_value(group: Sequence[ErrorDetails], key: str, annotation: Any) -> ScenarioError:
    value = group[0]["input"]
    options = (_REQUIREMENTS[detail["type"]].format(**detail.get("ctx", {})) for detail in group)
    requirement = " or ".join(dict.fromkeys(options))
    suggestion: str | None
    hint = None
    if group[0].get("ctx", {}).get("pattern") == NAME_PATTERN:
        requirement = "a name made of ASCII letters, digits, '.', '_' and '-'"
        suggestion = re.sub(r"[^A-Za-z0-9._-]+", "-", value).strip("._-") or None
    elif isinstance(value, dict):
        suggestion = _suggest_for_table(key, value, requirement)
    elif requirement in (_LIST, _TABLE):
        table = nested_config_type(annotation)
        suggestion = _wrap_scalar(value, table, as_list=requirement == _LIST)
        keys = list(_annotations(table))
        if keys and not suggestion:
            example = f"{key}.0.{keys[0]}" if requirement == _LIST else f"{key}.{keys[0]}"
            hint = f"Set its keys, such as `{example}`. Valid keys are: {', '.join(keys)}."
    else:
        suggestion = suggest(str(value), _literal_values(annotation))
    message = f"$key must be {requirement}, but it is $value."
    return ScenarioError(
        message, key=key, value=value, code="invalid_value", suggestion=suggestion, hint=hint
    )


def _suggest_for_table(key: str, table: dict[str, Any], requirement: str) -> str | None:
    """Suggest the intended TOML syntax for a value that was parsed as a table by accident."""
    if requirement == _LIST:
        return f"[[{key}]]"
    whole = key.rpartition(".")[2]
    decimals = "".join(map(str, table))
    # TOML parses the unquoted key in `1.5 = 0` as `1 = { 5 = 0 }`.
    return f'"{whole}.{decimals}"' if whole.isdecimal() and decimals.isdecimal() else None


def _wrap_scalar(value: object, table: type[BaseModel] | None, *, as_list: bool) -> str | None:
    """Write a scalar as the TOML list or table it stands for: ``[2]`` or ``{ name = 'knot' }``."""
    if table is not None:
        key = next((key for key in _DISCRIMINATOR_KEYS if key in table.model_fields), None)
        if key is None or not isinstance(value, str):
            return None
        inline_table = f"{{ {key} = {value!r} }}"
        return f"[{inline_table}]" if as_list else inline_table
    if not as_list or type(value) not in (str, int, float):
        return None
    is_numeric = re.fullmatch(r"[\d\s,.]*\d", str(value))  # includes "0,1" from a command line
    return f"[{value}]" if is_numeric else f"[{value!r}]"


def _join_keys(table: str, key: str | None) -> str | None:
    """Join a config table's dotted path and a key relative to it, merging any overlap."""
    if not table or not key:
        return table or key
    outer = table.split(".")
    inner = key.split(".")
    overlap = next((n for n in range(len(inner), 0, -1) if outer[-n:] == inner[:n]), 0)
    return ".".join([*outer, *inner[overlap:]])
