"""Loading of scenario files, with command-line overrides and line numbers in errors."""

import json
import math
import os
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import tomli_w

from fedkd._utils.file_access import check_access, suggest_path
from fedkd._utils.files import bundled_path
from fedkd._utils.nesting import MAX_DEPTH, NestingError, parse_toml
from fedkd._utils.plugins import load_plugins, plugin_hash
from fedkd._utils.toml_files import _locate, find_line, is_overridden, validate_file
from fedkd.app.scenario.config import AnyScenario, Scenario, TopicScenario
from fedkd.app.scenario.inheritance import inherit_in_simulation
from fedkd.app.scenario.paths import resolve_paths, unresolve_paths
from fedkd.app.scenario.upgrade import upgrade_settings
from fedkd.errors import ScenarioError, closest, rescope_error_key

_TOML_HINTS = {  # keyed by a fragment of tomllib's error message
    "Invalid value": "Quote strings, write true and false in lowercase, and omit unset keys.",
    "'=' after a key": 'Put = after each key, and quote keys such as "very good" or "schön".',
    "for a key part": "Keep inline tables ({ ... }) on one line.",
    "Invalid statement": "Write `key = value`, and start comments with #.",
    "Cannot overwrite a value": "Remove the duplicate key.",
    "Cannot declare": "Merge the tables that have this name.",
}


def load_scenario(path: str | Path, overrides: Sequence[str] = ()) -> AnyScenario:
    """Load and validate a scenario, importing its plugins.

    A file with a ``[topics]`` table gives a :class:`TopicScenario`, any other a :class:`Scenario`.
    Input paths in the file are relative to the file, those in overrides to the working directory.

    Args:
        path: A TOML file, or the name of a bundled example such as "quickstart".
        overrides: Overrides in the format of ``fedkd run --set``, such as "seeds=[0, 1]" or
            "method.0.weights=bias".

    Raises:
        ScenarioError: If the file is missing, or the file or an override is invalid.

    Example:
        >>> load_scenario("quickstart", ["clients.count=8"]).clients.count
        8
    """
    return _load(path, overrides, import_plugins=True)


def read_scenario(path: str | Path, overrides: Sequence[str] = ()) -> AnyScenario:
    """Load a scenario without importing any code that it names, as required in a deployment.

    Raises:
        ScenarioError: If the scenario is invalid or lists plugins that are not already imported.
    """
    return _load(path, overrides, import_plugins=False)


def load_run_scenario(file: Path) -> AnyScenario:
    """Load a run's own scenario, which already has all that it inherited from any parent."""
    return _load(file, (), import_plugins=True, inherits=False)


def load_stored_scenario(file: Path) -> AnyScenario:
    """Load the scenario of a finished run, possibly of an earlier release, to examine that run.

    Raises:
        ScenarioError: If the scenario is invalid even after :func:`upgrade_settings`.
    """
    values, text = read_values(file)
    upgrade_settings(values)
    with add_error_locations(file):
        resolve_paths(values, file.parent)
    resolve_plugins(values, import_plugins=True)
    return parse_scenario(values, str(file), text)


def scenario_from_run_config(config: Mapping[str, object]) -> AnyScenario:
    """Load a scenario from a Flower run config's ``scenario`` and JSON-encoded ``overrides``."""
    overrides = json.loads(str(config.get("overrides") or "[]"))
    return read_scenario(str(config["scenario"]), overrides)


def load_trial(path: str | Path, overrides: Sequence[str], changes: Sequence[str]) -> AnyScenario:
    """Load a trial's scenario, treating values swept by the scenario file as set in that file."""
    keys = [override.partition("=")[0].strip().replace('"', "") for override in overrides]
    axes = [key.split(".", 2)[-1] for key in keys if key.startswith("sweep.")]
    from_file = [] if "grid" in axes else changes
    from_file = [c for c in from_file if not is_overridden(c.partition("=")[0].split("."), axes)]
    return _load(path, [*overrides, *changes], import_plugins=True, from_file=from_file)


def _load(
    path: str | Path,
    overrides: Sequence[str],
    *,
    import_plugins: bool,
    from_file: Sequence[str] = (),
    inherits: bool = True,
) -> AnyScenario:
    values, text = read_values(path)
    for override in overrides:
        apply_override(values, override)
    with add_error_locations(path, overrides):
        resolve_paths(
            values,
            Path(path).parent,  # the working directory for the name of a bundled example
            lambda key: is_overridden(key, overrides) and not is_overridden(key, from_file),
            strict=import_plugins,  # a deployed machine only has the files that it needs
        )
    resolve_plugins(values, import_plugins)
    if import_plugins and inherits:
        with add_error_locations(path, overrides):
            inherit_in_simulation(values)
    return parse_scenario(values, str(scenario_path(path)), text, overrides)


def read_values(path: str | Path) -> tuple[dict[str, Any], str]:
    """Return the unvalidated contents of a scenario file, and its TOML source."""
    file = scenario_path(path)
    try:
        text = file.read_text(encoding="utf-8-sig")
        values = parse_toml(text)
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        hint = next((hint for part, hint in _TOML_HINTS.items() if part in str(error)), None)
        if "\\" in str(error):
            hint = "Put paths with backslashes in 'single quotes', or use forward slashes."
        elif isinstance(error, UnicodeDecodeError):
            hint = "Save the file as UTF-8."
        elif file.suffix != ".toml":
            hint = f"If this is a data file, run `fedkd init {file}` to create a scenario for it."
        message = f"Invalid TOML: {error}."
        raise ScenarioError(message, file=str(file), code="invalid_toml", hint=hint) from error
    if file != Path(path) and "plugins" in values:  # A bundled example brings its own.
        values["plugins"] = [str(file.with_name(name)) for name in values["plugins"]]
    return values, text


def scenario_path(path: str | Path) -> Path:
    """Resolve a file path or the name of a bundled example to a scenario file.

    Raises:
        ScenarioError: If there is no such file or example.
    """
    file = Path(path)
    check_access(file)
    if not file.is_file():
        file = example_scenarios().get(str(path), file)
    if not file.is_file():
        with_suffix = f"{path}.toml"
        similar = with_suffix if Path(with_suffix).is_file() else suggest_path(file)
        is_scenario = similar is not None and similar.endswith(".toml")
        raise ScenarioError(
            "There is no scenario file or example named $value.",
            key="scenario",
            value=str(path),
            suggestion=similar if is_scenario else closest(str(path), example_scenarios()),
            hint=None if is_scenario else f"Examples: {', '.join(example_scenarios())}.",
        )
    return file


@contextmanager
def add_error_locations(path: str | Path, overrides: Sequence[str] = ()) -> Iterator[None]:
    """Add the file and line to scenario errors raised in the block, except for overridden keys.

    Methods and models validate their settings after loading, when only the key path is known.
    """
    try:
        yield
    except ScenarioError as error:
        file = scenario_path(path)
        text = file.read_text(encoding="utf-8")
        for leaf in error.flatten():
            location = (leaf.key or "").split(".")
            if leaf.file is None and len(location) > 1 and not is_overridden(location, overrides):
                leaf.line = find_line(text, location)
                leaf.file = str(file) if leaf.line else None
        raise


def resolve_plugins(values: dict[str, Any], import_plugins: bool) -> None:
    """Import the ``plugins`` files before validating the tables that refer to their classes."""
    files = values.get("plugins")
    run = values.get("run")
    if not isinstance(files, list) or not all(isinstance(file, str) for file in files):
        return  # not set, or invalid and reported by validation
    if import_plugins and not (isinstance(run, dict) and run.get("backend") == "remote"):
        values["plugins"] = list(load_plugins(files))
    elif any(plugin_hash(file) is None for file in files):
        message = "$key is not allowed in a deployment, which never runs code named by a scenario."
        hint = "Install the plugins as a package with entry points, or list them in client.toml."
        raise ScenarioError(message, key="plugins", value=files, hint=hint)


def example_scenarios() -> dict[str, Path]:
    """Return the bundled example scenario files, keyed and sorted by name."""
    return dict(sorted((file.stem, file) for file in bundled_path("scenarios").rglob("*.toml")))


def dump_scenario(scenario: AnyScenario, folder: Path | None = None) -> str:
    """Serialize a scenario, without ``[sweep]``, for a TOML file in ``folder`` or else anywhere."""
    text = scenario.model_dump_json(
        by_alias=True, exclude_unset=True, exclude_none=True, exclude={"sweep"}
    )
    values = resolve_paths(json.loads(text), strict=False)
    input_dir = values.get("run", {}).get("input_dir")
    if input_dir and folder:  # so that a project can be moved together with its results
        values["run"]["input_dir"] = os.path.relpath(input_dir, folder.resolve())
    return tomli_w.dumps(unresolve_paths(values, input_dir))


def parse_scenario(
    values: dict[str, Any],
    origin: str = "scenario",
    text: str = "",
    overrides: Sequence[str] = (),
) -> AnyScenario:
    """Validate a dictionary as a :class:`TopicScenario` if it has ``topics``, else a ``Scenario``.

    Args:
        values: The scenario's tables, with any overrides applied.
        origin: The file name to show in errors.
        text: The TOML source, used to find line numbers.
        overrides: The applied ``key=value`` overrides, whose errors are not blamed on the file.

    Raises:
        ScenarioError: If a key is unknown or missing, or a value is invalid.
    """
    for location, value in _non_finite_values(values):
        error = ScenarioError(
            "$key must be finite, but it is $value.",
            key=".".join(location),
            value=value,
            code="invalid_value",
            hint="Omit the key if you want no limit.",
        )
        raise _locate(error, origin, text, overrides)
    kind: type[AnyScenario] = TopicScenario if "topics" in values else Scenario
    scenario: AnyScenario = validate_file(kind, values, origin, text, overrides=overrides)
    try:
        scenario.plan  # noqa: B018  # An impossible choice is an error in this file.
    except ScenarioError as error:
        _locate(error, origin, text, overrides)
        raise
    return scenario


def _non_finite_values(
    value: Any, location: tuple[str, ...] = ()
) -> Iterator[tuple[tuple[str, ...], float]]:
    """Yield the key path and value of each inf and nan, which TOML allows but no key accepts."""
    if isinstance(value, float) and not math.isfinite(value):
        yield location, value
    elif isinstance(value, dict | list | tuple):
        pairs = value.items() if isinstance(value, dict) else enumerate(value)
        for key, item in pairs:
            yield from _non_finite_values(item, (*location, str(key)))


def apply_override(values: dict[str, Any], override: str) -> None:
    """Apply a ``KEY=VALUE`` of ``--set`` to unvalidated tables, in place."""
    key, separator, text = override.partition("=")
    if not separator or not key.strip():
        raise ScenarioError("$key expects KEY=VALUE, got $value.", key="--set", value=override)
    parent, last = _find_parent(values, key.strip(), override)
    parent[last] = _parse_value(text)


def _parse_value(text: str) -> Any:
    """Parse the value of a ``--set`` as TOML, or else as a string without quotes."""
    try:
        return parse_toml(f"v = {text}")["v"]
    except NestingError as error:
        raise ScenarioError(f"In $key, {error}.", key="--set", code="nested_too_deeply") from error
    except tomllib.TOMLDecodeError:
        return text.strip()


def set_value(values: dict[str, Any], key: str, value: Any) -> None:
    """Set a dotted key. Dicts other than a ``source`` are merged, and None removes a key."""
    if key == "algorithm" and isinstance(value, dict):  # It is merged into a single table.
        _shape_algorithms(values, "")
    with rescope_error_key("--set", "overrides"):
        parent, last = _find_parent(values, key, key)
    if isinstance(parent, list):
        parent[last] = value
    else:
        _merge_value(parent, last, value)


def _merge_value(table: dict[str, Any], key: str, value: Any) -> None:
    if value is None:
        table.pop(key, None)
    elif isinstance(value, dict) and isinstance(table.get(key), dict) and key != "source":
        for name, item in value.items():
            _merge_value(table[key], name, item)
    else:
        table[key] = value


def _shape_algorithms(values: dict[str, Any], key: str) -> None:
    """Make a single algorithm a table or a list of one, so that ``key`` may omit its index."""
    tables = values.get("algorithm") or {}
    if isinstance(tables, list) and len(tables) == 1:
        (tables,) = tables
    has_index = key.partition(".")[0].isdecimal()
    values["algorithm"] = [tables] if has_index and isinstance(tables, dict) else tables


def _find_parent(node: Any, key: str, override: str) -> tuple[Any, Any]:
    """Return the table or list that holds a dotted key, and the name or index in it."""
    if key.count(".") > MAX_DEPTH:
        raise ScenarioError(f"In $key, {NestingError()}.", key="--set", code="nested_too_deeply")
    part, dot, rest = key.partition(".")
    if part == "algorithm" and dot and key == override.partition("=")[0].strip():
        _shape_algorithms(node, rest)
    prefix = f"Cannot apply $key $value because `{part}` is not"
    is_list = isinstance(node, list)
    if is_list and not (part.isdecimal() and int(part) < len(node)):
        message = f"{prefix} a list index below {len(node)}."
        hint = "Put an index after the name of the list, as in `method.0.name`."
        raise ScenarioError(message, key="--set", value=override, hint=hint)
    if not dot:
        return node, int(part) if is_list else part
    child = node[int(part)] if is_list else node.setdefault(part, {})
    if not isinstance(child, dict | list):
        raise ScenarioError(f"{prefix} a table.", key="--set", value=override)
    return _find_parent(child, rest, override)
