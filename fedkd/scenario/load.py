"""The scenario file: reading it, laying overrides over it, and saying what is wrong with it."""

from __future__ import annotations

import json
import math
import re
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

import tomli_w
from pydantic import BaseModel, ValidationError

from fedkd._utils.files import bundled_path, suggest_path
from fedkd.errors import FedkdError, ScenarioError, expected, one_of
from fedkd.registry import load_plugins, plugin_hash
from fedkd.scenario.config import Scenario
from fedkd.validation import translate_errors

Config = TypeVar("Config", bound=BaseModel)
_SLIPS = {  # what is often meant where TOML finds these mistakes
    "Invalid value": "texts in quotes, true or false in small letters, and no key for nothing",
    "'=' after a key": '= after each key, and quotes around names such as "very good" or "schön"',
    "for a key part": "a table in { } on one line",
    "Invalid statement": "key = value, or # before a remark",
    "Cannot overwrite a value": "one of the two lines with this key",
    "Cannot declare": "one table of this name with the keys of both",
}


def load_scenario(path: str | Path, overrides: Sequence[str] = ()) -> Scenario:
    """Read a scenario, import its plugins and lay overrides over it.

    Args:
        path: a TOML file, or the name of a scenario that comes with fedkd, such as "quickstart".
        overrides: changes as ``fedkd run --set`` takes them, such as "seeds=[0, 1]" or
            "method.0.weights=bias".

    Raises:
        ScenarioError: it names file, key, value and remedy.
    """
    return _load(path, overrides, import_plugins=True)


def read_scenario(path: str | Path, overrides: Sequence[str] = ()) -> Scenario:
    """Read a scenario on a real machine, where no code that it names is ever imported.

    Raises:
        ScenarioError: also for plugins that this process, a simulation, did not import before.
    """
    return _load(path, overrides, import_plugins=False)


def scenario_from_run_config(config: Mapping[str, object]) -> Scenario:
    """Return the scenario that a Flower run configuration names, which has no folder for it.

    Args:
        config: ``scenario`` is a file or a name, ``overrides`` a JSON list of ``key=value``.
    """
    overrides = json.loads(str(config.get("overrides") or "[]"))
    return read_scenario(str(config["scenario"]), overrides)


def run_dir_from_run_config(config: Mapping[str, object]) -> Path:
    """Return the run folder that the server's app makes for such a configuration."""
    return scenario_from_run_config(config).folder(int(str(config["seed"])))


def _load(path: str | Path, overrides: Sequence[str], *, import_plugins: bool) -> Scenario:
    file = scenario_path(path)
    try:
        text = file.read_text(encoding="utf-8-sig")
        values = tomllib.loads(text)
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        remedy = next((slip for told, slip in _SLIPS.items() if told in str(error)), "mending it")
        if "\\" in str(error):
            remedy = "'single quotes' around a path with backslashes, or / in their place"
        elif isinstance(error, UnicodeDecodeError):
            remedy = "saving it as UTF-8"
        elif file.suffix != ".toml":
            remedy = f"`fedkd init {file}`, which writes a scenario for data"
        raise ScenarioError(f"Expected {file} to be TOML: {error}. Try {remedy}") from error
    for override in overrides:
        _apply_override(values, override)
    _open_plugins(values, import_plugins)
    return parse_scenario(values, str(file), text, overrides)


def scenario_path(path: str | Path) -> Path:
    """Return the file of a scenario that is given by file or as the name of an example."""
    file = Path(path)
    if not file.is_file():
        file = example_scenarios().get(str(path), file)
    if not file.is_file():
        named = f"{path}.toml"
        similar = named if Path(named).is_file() else suggest_path(file)
        is_scenario = similar is not None and similar.endswith(".toml")
        remedy = repr(similar) if is_scenario else one_of(str(path), example_scenarios())
        relation = "be a file or the name of an example"
        raise ScenarioError(expected("scenario", str(path), relation, remedy))
    return file


@contextmanager
def add_error_locations(path: str | Path, overrides: Sequence[str] = ()) -> Iterator[None]:
    """Add file and line to mistakes that show only when a loaded scenario is put to work.

    Methods and models check their own keys then, and know the keys' paths alone.

    Args:
        path: the file or name that the scenario was loaded from.
        overrides: what was laid over it; no line is to blame for that.
    """
    try:
        yield
    except ScenarioError as error:
        file = scenario_path(path)
        text = file.read_text(encoding="utf-8")
        for leaf in error.flatten():
            location = (leaf.key or "").split(".")
            if leaf.file is None and len(location) > 1 and not _is_overridden(location, overrides):
                leaf.line = find_line(text, location)
                leaf.file = str(file) if leaf.line else None
        raise


def _open_plugins(values: dict[str, Any], import_plugins: bool) -> None:
    """Import the files under ``plugins``, before the tables that name their classes are read."""
    files, run = values.get("plugins"), values.get("run")
    if not isinstance(files, list) or not all(isinstance(file, str) for file in files):
        return  # absent, or a mistake that validation explains
    if import_plugins and not (isinstance(run, dict) and run.get("backend") == "remote"):
        values["plugins"] = list(load_plugins(files))
    elif any(plugin_hash(file) is None for file in files):
        relation = "be absent on real machines, which run no code that a scenario names"
        remedy = "installing them as a package with entry points, or `plugins` in client.toml"
        raise ScenarioError(expected("plugins", files, relation, remedy))


def example_scenarios() -> dict[str, Path]:
    """Return the scenario files that come with fedkd by their names, in order."""
    return dict(sorted((file.stem, file) for file in bundled_path("scenarios").glob("*.toml")))


def dump_scenario(scenario: Scenario) -> str:
    """Return the effective scenario as TOML text that :func:`load_scenario` reads back.

    ``[sweep]`` is left out: a run is the same whether a sweep or somebody else asked for it.
    """
    values = scenario.model_dump_json(
        by_alias=True, exclude_unset=True, exclude_none=True, exclude={"sweep"}
    )
    return tomli_w.dumps(json.loads(values))


def parse_scenario(
    values: dict[str, Any],
    origin: str = "scenario",
    text: str = "",
    overrides: Sequence[str] = (),
) -> Scenario:
    """Turn plain values into a :class:`Scenario`, or raise :class:`ScenarioError`.

    Args:
        values: those of the file, with the overrides.
        origin: the file's name, for errors.
        text: its TOML, in which errors find their lines.
        overrides: what was laid over it.
    """
    for location, value in _infinite_numbers(values):
        error = ScenarioError(
            "$key must be finite, but it is $value.",
            key=".".join(location),
            value=value,
            code="invalid_value",
            hint="Omit the key if you want no limit.",
        )
        raise _locate(error, origin, text, overrides)
    return validate_file(Scenario, values, origin, text, overrides=overrides)


def _infinite_numbers(
    value: Any, location: tuple[str, ...] = ()
) -> Iterator[tuple[tuple[str, ...], float]]:
    """Yield place and value of every inf and nan, which TOML has and no key means."""
    if isinstance(value, float) and not math.isfinite(value):
        yield location, value
    elif isinstance(value, dict | list | tuple):
        pairs = value.items() if isinstance(value, dict) else enumerate(value)
        for key, item in pairs:
            yield from _infinite_numbers(item, (*location, str(key)))


def _apply_override(values: dict[str, Any], override: str) -> None:
    key, separator, text = override.partition("=")
    if not separator or not key.strip():
        raise ScenarioError(expected("--set", override, "read key=value", '--set "seeds=[0,1]"'))
    try:
        value = tomllib.loads(f"v = {text}")["v"]
    except tomllib.TOMLDecodeError:
        value = text.strip()
    *path, last = key.strip().split(".")
    node: Any = values
    for part in path:
        node = _child(node, part, override)
    if isinstance(node, list):
        node[_position(node, last, override)] = value
    else:
        node[last] = value


def _child(node: Any, part: str, override: str) -> Any:
    if isinstance(node, list):
        return node[_position(node, part, override)]
    child = node.setdefault(part, {})
    if not isinstance(child, dict | list):
        raise ScenarioError(
            expected("--set", override, f"name a table at {part!r}", "the key as in the file")
        )
    return child


def _position(node: list[Any], part: str, override: str) -> int:
    if part.isdecimal() and int(part) < len(node):
        return int(part)
    raise ScenarioError(
        expected("--set", override, f"number one of {len(node)} entries", "method.0.weights=size")
    )


def validate_file(
    model: type[Config],
    values: Mapping[str, Any],
    origin: str,
    text: str,
    *,
    overrides: Sequence[str] = (),
    error_type: type[FedkdError] = ScenarioError,
) -> Config:
    """Validate the contents of a TOML file, reporting each error with its key and line.

    Args:
        model: The configuration class of the whole file.
        values: The parsed contents, with any overrides applied.
        origin: The file name to show in errors.
        text: The TOML source, used to find line numbers.
        overrides: The applied ``key=value`` overrides, whose errors are not blamed on the file.
        error_type: The exception class to raise.
    """
    try:
        return model(**values)
    except ValidationError as cause:
        error = error_type.from_errors([translate_errors(cause.errors(), model)])
        raise _locate(error, origin, text, overrides) from cause


def _locate(error: FedkdError, origin: str, text: str, overrides: Sequence[str]) -> FedkdError:
    """Set the file and line of each error that was not caused by an override."""
    for leaf in error.flatten():
        location = leaf.key.split(".") if leaf.key else []
        if not _is_overridden(location, overrides):
            leaf.file, leaf.line = origin, find_line(text, location)
    return error


def _is_overridden(location: Sequence[str], overrides: Sequence[str]) -> bool:
    keys = (override.partition("=")[0].strip().split(".") for override in overrides)
    return any(list(location[: len(key)]) == key for key in keys)


def find_line(text: str, location: Sequence[str]) -> int | None:
    """Return the number of the line that a location in TOML text leads to, as far as it is there.

    ``["method", "1", "weights"]`` is looked for below the second ``[[method]]``.
    """
    lines = [line.split("#")[0].strip() for line in text.splitlines()]
    line, table = -1, ""
    for part in location if lines else ():
        if part.isdecimal():
            repeats = [i for i in range(line, len(lines)) if lines[i] == lines[line]]
            if lines[line].startswith("[[") and int(part) < len(repeats):
                line = repeats[int(part)]
            continue
        key = re.compile(rf"(?:^\[*\s*(?:[\w-]+\.)*|[{{,]\s*){re.escape(part)}\b")
        inside = True  # of the table that the last part named, or of one below it
        for number in range(max(line, 0), len(lines)):
            if number > line and lines[number].startswith("["):
                inside = table in lines[number]
            if inside and key.search(lines[number]):
                line, table = number, part
                break
        if line < 0:  # the whole table came from elsewhere; another may have such a key
            return None
    return None if line < 0 else line + 1
