"""Choose the generator of a synthetic transfer set from a scenario's public settings."""

from dataclasses import fields
from pathlib import PurePath
from typing import Any

from fedkd.app.scenario.sections import BaseScenario, ClassificationTables
from fedkd.data.config import DataConfig
from fedkd.errors import ScenarioError
from fedkd.federation.privacy.config import PrivacyConfig, get_mechanism
from fedkd.federation.privacy.mechanisms.base import SharesBudget
from fedkd.generators import GENERATORS, EmbeddingKind, GeneratorKind
from fedkd.models.spec import ModelSpec, TeacherSpec, teacher_tables

SUGGESTED_ENCODER = {"model": "encoder", "name": "sentence-transformers/all-MiniLM-L6-v2"}
# The end of every refusal of a model under DP, so that none is a dead end.
IMAGE_ADVICE = (
    "Images need no public samples with a frozen backbone (`model = 'backbone'` and a `name`, for "
    "teachers and student), or as a table with one column per pixel of a small thumbnail."
)
ENCODER_ADVICE = (
    "For texts under DP, use frozen encoder teachers: `teacher = { model = 'encoder', name = "
    f"'{SUGGESTED_ENCODER['name']}' }}`. Given public texts in `data.transfer.source`, any student "
    "can stay, also a fine-tuned one. Without them, give the student that encoder too."
)
_ENCODER_KEYS = ("model", "name", "max_length", "image_size", "dtype")
_INPUT_TYPE_OF_MODEL = {"mlp": "table", "sklearn": "table", "cnn": "image", "backbone": "image"}


def input_type(data: DataConfig, student: ModelSpec) -> str:
    """Return the data modality. For arrays and image folders, it is inferred from the student."""
    return data.input_type or _INPUT_TYPE_OF_MODEL.get(student.model, "text")


def frozen_encoder(model: ModelSpec | TeacherSpec) -> ModelSpec | None:
    """Return the settings that determine a model's frozen embeddings, or None if it has none."""
    settings = model.settings
    if model.model not in ("encoder", "backbone") or settings.get("fine_tune"):
        return None
    return ModelSpec(**{key: settings[key] for key in _ENCODER_KEYS if key in settings})


def shares_encoder(teacher: ModelSpec, student: ModelSpec) -> bool:
    """Return whether both are heads on one frozen model, which each may keep in its own place."""

    def identity(model: ModelSpec) -> dict[str, Any] | None:
        encoder = frozen_encoder(model)
        name = PurePath(str(model.settings.get("name"))).name
        return None if encoder is None else encoder.settings | {"name": name, "dtype": None}

    return identity(student) is not None and identity(teacher) == identity(student)


def sums_text_embeddings(tables: BaseScenario) -> bool:
    """Return whether clients release noisy sums of a frozen text encoder's embeddings.

    Records can then cast linear votes on those. The encoder is the teacher's if there are public
    texts, and otherwise the student's. Client-level DP rescales the sums, which rules votes out.
    """
    if not isinstance(tables, ClassificationTables):
        return False
    privacy = PrivacyConfig.from_base(tables.privacy)
    is_noisy = get_mechanism(privacy).protection == "noisy-sums" and privacy.unit != "client"
    has_encoder = tables.teacher.model == "encoder"
    if tables.data.transfer.is_sampled:
        has_encoder = privacy.generator is EmbeddingKind
    return is_noisy and has_encoder and input_type(tables.data, tables.student) == "text"


def has_public_rows(tables: BaseScenario) -> bool:
    """Return whether the queries are a table's public rows, on which records could vote.

    Votes start from class prototypes, so each teacher must encode the rows as an MLP does.
    Client-level DP rescales the sums, which rules votes out.
    """
    if not isinstance(tables, ClassificationTables) or tables.data.transfer.is_sampled:
        return False
    models = {teacher.model for teacher in teacher_tables(tables.teacher).values()}
    return (
        input_type(tables.data, tables.student) == "table"
        and models <= {"mlp", "sklearn"}
        and PrivacyConfig.from_base(tables.privacy).unit != "client"
    )


def sums_public_table(tables: BaseScenario) -> bool:
    """Return whether clients release noisy class sums beside public rows, so votes can follow."""
    mechanism = get_mechanism(PrivacyConfig.from_base(tables.privacy))
    return mechanism.protection == "noisy-sums" and has_public_rows(tables)


def choose_generator(
    data: DataConfig, teacher: TeacherSpec, student: ModelSpec, privacy: PrivacyConfig
) -> type[GeneratorKind] | None:
    """Return the kind in ``data.transfer.generator``, or else the first suitable built-in one.

    A plugin is never chosen by default, since the server and the clients may have different ones.

    Args:
        data: The ``[data]`` table.
        teacher: The ``[teacher]`` table. Only heads on the student's encoder can read embeddings.
        student: The ``[student]`` table.
        privacy: The ``[privacy]`` table. Under DP, words are only collected as hashes.

    Raises:
        ScenarioError: If the named kind is unknown or unsuitable.
    """
    name = data.transfer.generator
    key = "data.transfer.generator"
    for candidate in [name] if name else GENERATORS.builtin_paths:
        kind = GENERATORS.require(candidate, key)
        obstacle = _obstacle(kind, input_type(data, student), teacher, student, privacy)
        if not obstacle:
            return kind
        if name:
            message = f"$key cannot be $value: {obstacle}."
            raise ScenarioError(message, key=key, value=name, hint="Remove the key.")
    return None


def _obstacle(
    kind: type[GeneratorKind],
    inputs: str,
    teacher: TeacherSpec,
    student: ModelSpec,
    privacy: PrivacyConfig,
) -> str:
    """Say why a kind cannot generate a scenario's transfer set, or return ""."""
    is_noisy = privacy.needs_selection or get_mechanism(privacy).protection == "noisy-sums"
    has_schema = "schema" in {field.name for field in fields(kind)}
    teachers = [teacher.for_client(-1, "")]
    for client in (client for table in teacher.override for client in table.clients):
        index, name = (client, "") if isinstance(client, int) else (-1, client)
        teachers.append(teacher.for_client(index, name))
    readers = [student] if is_noisy or privacy.statistics_only else teachers
    is_noisy |= isinstance(get_mechanism(privacy), SharesBudget)
    shares_features = all(shares_encoder(model, student) for model in readers)
    missing = [name for name in ("reveals", "class_array") if not hasattr(kind, name)]
    obstacles = {
        f"its class must set {' and '.join(missing)}": missing,
        "it draws no samples": not kind.has_sampler,
        f"it does not describe {inputs!r} inputs": inputs not in (kind.input_types or [inputs]),
        "for tables, it must be a dataclass with a `schema`": inputs == "table" and not has_schema,
        "its vocabulary cannot be released under DP": kind.needs_vocabulary and is_noisy,
        "only DP noise protects its statistics": kind.needs_dp and not is_noisy,
        "teachers and student must share a frozen encoder": kind.reads_features
        and not shares_features,
    }
    found = [text for text, applies in obstacles.items() if applies]
    return found[0] if found else kind.check_student(student.settings)
