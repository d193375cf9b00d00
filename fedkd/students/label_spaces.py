"""Build the label spaces (classes and the ground cost between them) used in a run."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from fedkd._utils.arrays import Float64Array
from fedkd.data.config import LabelsConfig
from fedkd.data.label_space import build_label_space
from fedkd.data.labels import pos_label_index
from fedkd.data.split.federated_data import FederatedData, PublicSets
from fedkd.errors import ArgumentError, ScenarioError, rescope_error_key
from fedkd.federation.run_directory import Manifest
from fedkd.methods.base import Method
from fedkd.methods.knot import KNOT
from fedkd.transport.ground_cost import LabelSpace
from fedkd.transport.solver_choice import CLOSED_FORM, choose_solver


def build_label_spaces(
    settings: LabelsConfig,
    methods: Sequence[Method],
    data: FederatedData | PublicSets | Manifest,
    cache_dir: Path | None = None,
    *,
    are_chosen: bool = False,
) -> dict[str, LabelSpace]:
    """Build a label space for each geometry named in ``[labels]`` or by a method.

    Warnings about a ground cost are only kept if some method uses that cost.

    Args:
        settings: The scenario's ``[labels]`` table.
        methods: Distillation methods, which may each name another geometry.
        data: Source of the class names, and of any ordinal values or coordinates.
        cache_dir: Directory that caches the embeddings of the classes, if an encoder is used.
        are_chosen: Whether the user is known to have named the methods.

    Returns:
        The label spaces, by the name of their geometry.

    Raises:
        ScenarioError: If a geometry cannot be built for the classes of ``data``, or
            ``labels.pos_label`` or a method's solver settings do not fit them.
    """
    declared_positive(settings, data.class_names)  # to fail before any teacher is trained
    keys = {settings.resolved_geometry: "labels.geometry"}
    for index, method in enumerate(methods):
        if method.requirements.geometry is not None:
            keys.setdefault(method.requirements.geometry, f"method.{index}.geometry")

    def embed(texts: Sequence[str]) -> Float64Array:
        from fedkd.models.hf.sentence_encoder import embed_texts  # noqa: PLC0415

        with rescope_error_key("model.name", "labels.encoder"):
            return embed_texts(str(settings.encoder), texts, cache_dir)

    spaces = {}
    for geometry, key in keys.items():
        with rescope_error_key("labels.geometry", key):
            spaces[geometry] = build_label_space(
                settings,
                data.class_names,
                values=data.values,
                coordinates=data.coordinates,
                geometry=geometry,
                embed=None if settings.encoder is None else embed,
            )
    for index, method in enumerate(methods):
        if isinstance(method, KNOT):
            _check_sinkhorn_keys(
                method, index, spaces[method.geometry or settings.resolved_geometry]
            )
    needs = [method.requirements for method in methods]
    used = {n.geometry or settings.resolved_geometry for n in needs if n.ground_cost or n.geometry}
    # Equal costs only surprise someone who asked for optimal transport, and did not ask for them.
    if settings.geometry == "onehot" or not are_chosen:
        used.discard("onehot")
    return {
        geometry: space if geometry in used else replace(space, warnings=())
        for geometry, space in spaces.items()
    }


def _check_sinkhorn_keys(method: KNOT, index: int, space: LabelSpace) -> None:
    """Refuse Sinkhorn's settings if a closed form replaces it. Barycenters stay regularized."""
    keys = {"max_iter", "relative_reg"} if method.objective == "mixture" else {"max_iter"}
    for key, value in method.model_dump(include=keys, exclude_defaults=True).items():
        if choose_solver(space.cost, method.solver) == CLOSED_FORM:
            raise ScenarioError(
                "$key = $value has no effect, since this ground cost has a closed form.",
                key=f"method.{index}.{key}",
                value=value,
                code="unused_key",
                hint="Remove it, or set `solver = 'sinkhorn'`.",
            )


def declared_positive(settings: LabelsConfig, class_names: Sequence[str]) -> int | None:
    """Return the index of ``labels.pos_label``, or None if it is not set.

    Raises:
        ScenarioError: If it is not one of exactly two classes.
    """
    if settings.pos_label is None:
        return None
    try:
        return pos_label_index(settings.pos_label, class_names, "labels.pos_label")
    except ArgumentError as error:
        raise ScenarioError.from_errors([error]) from None
