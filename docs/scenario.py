"""Generate the configuration reference, ``docs/scenario.md``, from the config classes."""

import json
import types
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, Union, get_args, get_origin

from pydantic import BaseModel
from pydantic.fields import FieldInfo
from pydantic_core import PydanticUndefined

from fedkd._utils.config_errors import nested_config_type, valid_keys_at
from fedkd.algorithms import ALGORITHMS
from fedkd.app.scenario.algorithm import UnnamedRounds
from fedkd.app.scenario.config import Scenario, TopicScenario
from fedkd.federation.privacy.mechanisms import MECHANISMS
from fedkd.methods import METHODS
from fedkd.models import MODELS, is_pretrained
from fedkd.topics.method import TopicMethod

PAGE = Path(__file__).with_name("scenario.md")
INTRO = """# Configuration

A scenario is a TOML file that configures one experiment. Most need only the basic keys below, and
the rest of this page is the full reference. A default of – means that the key is unset.

## Basic keys

The dotted name `data.source` stands for the key `source` in the `[data]` table. Teachers and
students accept the same training keys, shown here with the defaults of the `bow` model.
"""
USAGE = """
Override a key for one run with `--set KEY=VALUE`.

For completion and validation in your editor, run `fedkd schema > fedkd-schema.json` and
start the scenario with the line `#:schema ./fedkd-schema.json`. `fedkd init` does both for you.
"""
BASIC_KEYS = {
    "": "name seeds",
    "data.": "source text_column label_column domain_column test_size max_samples",
    "data.transfer.": "from source max_samples",
    "labels.": "geometry values",
    "clients.": "count quorum partition.by partition.alpha",
    "teacher.": "model epochs learning_rate",
    "student.": "model epochs learning_rate batch_size hidden_size validation_fraction",
    "algorithm.": "name rounds client_fraction",
    "method.": "name",
    "aggregation.": "prior_correction robust",
    "privacy.": "mechanism.name epsilon delta secure_aggregation",
    "run.": "backend output_dir baselines",
    "sweep.": "grid",
}
BASIC_NOTES = {
    "teacher.model": "See [models](#models) and [pretrained teachers](#pretrained-teachers).",
    "student.model": "See [models](#models).",
    "method.name": "See [methods](#methods).",
    "privacy.mechanism.name": "See [mechanisms](#mechanisms).",
    "algorithm.name": "See [algorithms](#algorithms).",
}
# Tables whose keys are documented under another table.
SHARED_WITH = {
    "teacher.override": "teacher",
    "topics.teacher.override": "topics.teacher",
    "topics.student": "topics.teacher",
    "privacy.override": "privacy",
    "privacy.override.mechanism": "privacy.mechanism",
}
ConfigClasses = Mapping[str, type[BaseModel]]


class Row(NamedTuple):
    """The Markdown cells that document one key."""

    default: str
    description: str


def format_default(field: FieldInfo) -> str:
    """Format a key's default value as TOML, or as ``(absent)`` if it has none."""
    value = field.default
    if value is PydanticUndefined or value is None:
        return "(absent)"
    if isinstance(value, bool | str):
        return json.dumps(value, ensure_ascii=False)
    if isinstance(value, tuple):
        return str(list(value))
    return str(value)


def is_list(annotation: Any) -> bool:
    """Return whether a type annotation contains a tuple, which is an array in TOML."""
    return get_origin(annotation) is tuple or any(map(is_list, get_args(annotation)))


def type_name(annotation: Any) -> str:
    """Describe a type annotation in TOML terms, such as ``string | list of string``."""
    origin = get_origin(annotation)
    arguments = get_args(annotation)
    if origin is Literal:
        return " | ".join(str(argument) for argument in arguments)
    if origin in (Union, types.UnionType):
        return " | ".join(type_name(a) for a in arguments if a is not type(None))
    if origin is Annotated:
        return type_name(arguments[0])
    if origin is tuple:
        return f"list of {type_name(arguments[0])}"
    if origin is dict:
        return "table"
    scalars = {int: "integer", str: "string", bool: "true | false", float: "number"}
    is_scalar = isinstance(annotation, type) and annotation in scalars
    return scalars[annotation] if is_scalar else str(annotation)


def render() -> str:
    """Return the page as Markdown."""
    models, mechanisms = MODELS.built_in(), MECHANISMS.built_in()
    pretrained = {name: cls for name, cls in models.items() if is_pretrained(name)}
    trainable = {name: cls for name, cls in models.items() if name not in pretrained}
    sections = [
        INTRO,
        _table(_basic_rows()),
        USAGE,
        "## Top-level keys",
        _table(_rows(Scenario)),
        *_table_sections(),
        "## Algorithms",
        "Keys of `[[algorithm]]`. A table without a `name` takes those of the scenario's "
        "[default algorithm](concepts.md#the-default-route). The two topic algorithms only take a "
        "`name` here. They get their other settings from `[topics]` and `[[method]]`.",
        *_variant_sections(ALGORITHMS.built_in(), "name"),
        "## Methods",
        "Keys of `[[method]]`. A nested `aggregation` table overrides "
        "[`[aggregation]`](#aggregation) for one method.",
        *_variant_sections(METHODS.built_in(), "name"),
        "## Topic model methods",
        "Keys of `[[method]]` in a scenario with a `[topics]` table.",
        *_variant_sections({"topics": TopicMethod}, "name"),
        "## Mechanisms",
        "Keys of `[privacy.mechanism]`.",
        *_variant_sections(mechanisms, "name"),
        "## Models",
        "Keys of `[teacher]` and `[student]`.",
        *_variant_sections(trainable, "model"),
        "## Pretrained teachers",
        "Keys of `[teacher]` for models that fedkd queries without training them.",
        *_variant_sections(pretrained, "model"),
    ]
    return "\n\n".join(section.strip() for section in sections if section) + "\n"


def _basic_rows() -> dict[str, Row]:
    rows = _rows(Scenario) | _rows(UnnamedRounds, "algorithm.")
    for role in ("teacher", "student"):
        rows |= _rows(MODELS.built_in()["bow"], f"{role}.")
    for path, cls, _ in _walk(Scenario):
        rows |= _rows(cls, f"{path}.")
    for key, note in BASIC_NOTES.items():
        rows[key] = Row(rows[key].default, f"{rows[key].description} {note}")
    keys = [prefix + name for prefix, names in BASIC_KEYS.items() for name in names.split()]
    return {key: rows[key] for key in keys}


def _table_sections() -> Iterator[str]:
    """Yield a section for each TOML table of a scenario."""
    tables = [*_walk(Scenario), *(t for t in _walk(TopicScenario) if t[0].startswith("topics"))]
    rows_by_path = {path: _rows(cls) for path, cls, _ in tables}
    for path, cls, field in tables:
        rows = rows_by_path[path]
        yield f"## `[[{path}]]`" if is_list(field.annotation) else f"## `[{path}]`"
        yield field.description or _summary(cls)
        accepted = valid_keys_at(TopicScenario, path.split("."))
        if not accepted:
            yield "This table only applies to classification."
        elif not rows.keys() <= set(accepted):
            yield f"A scenario with `[topics]` only accepts {_code_list(accepted)}."
        if source := SHARED_WITH.get(path):
            shared = [key for key in rows if key in rows_by_path[source]]
            yield f"See [`[{source}]`](#{source.replace('.', '')}) for {_code_list(shared)}."
            rows = {key: row for key, row in rows.items() if key not in shared}
        yield _table(rows)


def _variant_sections(classes: ConfigClasses, selector: str) -> Iterator[str]:
    """Yield one table of the keys that several classes share, then a section per class."""
    variants = {name: _rows(cls) for name, cls in classes.items()}
    defaults: dict[tuple[str, str], dict[str, str]] = defaultdict(dict)
    for name, rows in variants.items():
        del rows[selector]
        if getattr(classes[name], "trains_topics", False):
            rows.clear()  # Their fields are filled from other tables.
        for key, row in rows.items():
            defaults[key, row.description][name] = row.default
    shared: dict[str, Row] = {}
    for (key, description), by_variant in defaults.items():
        if len(by_variant) > 1 and key not in shared:
            shared[key] = Row(Counter(by_variant.values()).most_common(1)[0][0], description)
    if shared:
        yield "The following keys are shared. Each subsection lists the ones that it accepts."
        yield _table(shared)
    for name, rows in variants.items():
        yield f'### `{selector} = "{name}"`'
        yield _summary(classes[name])
        inherited = {
            key: f"`{key}`" if row == shared[key] else f"`{key}` (default {row.default})"
            for key, row in rows.items()
            if key in shared and row.description == shared[key].description
        }
        if inherited:
            yield f"Shared keys: {', '.join(inherited.values())}."
        yield _table({key: row for key, row in rows.items() if key not in inherited})


def _walk(
    cls: type[BaseModel], prefix: str = ""
) -> Iterator[tuple[str, type[BaseModel], FieldInfo]]:
    """Yield the path, config class and field of every nested table, parents first."""
    for name, field in cls.model_fields.items():
        if (nested := nested_config_type(field.annotation)) is not None:
            path = f"{prefix}{field.alias or name}"
            yield path, nested, field
            yield from _walk(nested, f"{path}.")


def _rows(cls: type[BaseModel], prefix: str = "") -> dict[str, Row]:
    """Document the fields of a config class, except for its nested tables."""
    rows = {}
    for name, field in cls.model_fields.items():
        if nested_config_type(field.annotation) is None:
            default = "required" if field.is_required() else f"`{format_default(field)}`"
            types = type_name(field.annotation).replace(" | ", ", ")
            description = f"*{types}*: {field.description}".replace("|", "\\|")
            key = prefix + (field.alias or name)
            is_unset = field.default is None or field.default_factory is not None
            rows[key] = Row("–" if is_unset else default, description)
    return rows


def _table(rows: Mapping[str, Row]) -> str:
    lines = [f"| `{key}` | {row.default} | {row.description} |" for key, row in rows.items()]
    return "\n".join(["| Key | Default | Description |", "|---|---|---|", *lines]) if rows else ""


def _code_list(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _summary(cls: type[BaseModel]) -> str:
    return (cls.__doc__ or "").strip().splitlines()[0].replace("``", "`")
