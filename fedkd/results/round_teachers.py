"""Read a round's teachers from a run directory, with the weights that the server applied.

:mod:`server.evaluation.teacher_weights` has stored the weights and limits. The probabilities are
the server's own copies of the replies, so nothing here opens a client's directory.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array, softmax
from fedkd._utils.files import read_arrays
from fedkd.aggregation.anchored_targets import GainLimit, bound_change, clip_to_median
from fedkd.aggregation.ensemble import smooth_probs
from fedkd.data.samples import format_truncated
from fedkd.data.server_config import SERVER
from fedkd.errors import ArgumentError
from fedkd.federation.protocol.encoding import as_received, decode, prediction_mask
from fedkd.results.seed_result import SeedResult

WEIGHTS_DIR = "teacher_weights"
_Stored = Mapping[str, Any]


@dataclass(frozen=True, repr=False)
class AnchoredUpdates:
    """How the teachers of an anchored round have moved the student, at the round's temperature.

    The symbols are those of the page on anchored rounds.

    Attributes:
        anchor: The student's probabilities f before the round, shape (num_queries, num_classes).
        updates: Each teacher's update after any bound and clipping, shape (num_queries,
            num_teachers, num_classes). By default, it is ``clip_factors`` × (``probs`` −
            ``anchor``), apart from rounding, and the server adds them up.
        shares: Each teacher's share s of the round, shape (num_teachers,). Its update is already
            in proportion to it, so ``RoundTeachers.weights`` apply to the steps, update / share.
        clip_factors: The factor of each update, shape (num_teachers,). 1 means not clipped.
        gain_limit: The most by which the combined update may raise a probability, shape
            (num_queries, num_classes). It is infinite where the limit does not apply.
        step_size: The factor of the combined update in this round, after any reductions.
        momentum: What momentum adds to the targets' logits, shape (num_queries, num_classes).
        detail_factor: What the round kept of the combined update, apart from its temperature and
            intercepts. It is below 1 only without validation, once the updates cancel.
    """

    anchor: Float64Array
    updates: Float64Array
    shares: Float64Array
    clip_factors: Float64Array
    gain_limit: Float64Array
    step_size: float
    momentum: Float64Array
    detail_factor: float = 1.0


@dataclass(frozen=True)
class RoundTeachers:
    """One round's teachers as the server received and weighted them. See ``RunResults.teachers``.

    Attributes:
        round: The round's number, as in the progress log and the report.
        names: The teachers' names. **Under secure aggregation, the clients are one teacher, "sum",
            whose probabilities are their weighted mean.** A model on the server is "server".
        rule: Each weighting and correction that the round applied, in words.
        temperature: The temperature of ``probs``: 1 for independent teachers, and
            ``algorithm.temperature`` in anchored rounds. ``probs_at`` converts them.
        queries: The round's indices into the transfer set, shape (num_queries,).
        probs: The probabilities that the server received, shape (num_queries, num_teachers,
            num_classes), with zeros where a teacher did not predict. In an anchored round, a client
            that trains no anchored teacher has its corrected and softened independent one instead.
        weights: The weight that the method gave each teacher on each query, including any open-set
            weights, shape (num_queries, num_teachers). Each row sums to 1, unless the method has
            ``normalize_weights = false``, or no teacher predicted the query.
        class_factors: The factors by which the server multiplied each teacher's probabilities, for
            prior correction or to match its class frequencies, shape (num_teachers, num_classes).
        anchored: In an anchored round, its shares, updates and limits. Otherwise None.

    Example:
        >>> teachers = fedkd.run("knot-synthetic").teachers(name="mean")  # doctest: +SKIP
        >>> weights = teachers.weights[:, :, None]  # doctest: +SKIP
        >>> targets = (weights * teachers.corrected_probs).sum(axis=1)  # doctest: +SKIP
    """

    round: int
    names: tuple[str, ...]
    rule: str
    temperature: float
    queries: Int64Array = field(repr=False)
    probs: Float64Array = field(repr=False)
    weights: Float64Array = field(repr=False)
    class_factors: Float64Array = field(repr=False)
    anchored: AnchoredUpdates | None = field(default=None, repr=False)

    @property
    def corrected_probs(self) -> Float64Array:
        """``probs`` plus 1e-6, times ``class_factors`` and renormalized, as methods read them."""
        return smooth_probs(self.probs, self.class_factors)

    def probs_at(self, temperature: float) -> Float64Array:
        """Convert ``probs`` to another temperature, so that those of different rounds compare.

        Args:
            temperature: A positive number. 1 gives the teachers' unsoftened probabilities.

        Raises:
            ArgumentError: If ``temperature`` is not positive and finite.
        """
        if not 0 < temperature < np.inf:
            message = "$key must be positive and finite, not $value."
            raise ArgumentError(message, key="temperature", value=temperature)
        return _sharpen(self.probs, self.temperature / temperature)


def read_teachers(result: SeedResult, name: str, number: int | None) -> RoundTeachers:
    """Read a round of the row ``name``, by default its first one with teachers.

    Raises:
        ArgumentError: If that round has no teachers, or their files have been deleted.
    """
    run = result.experiment(name)
    root = run.folder.root
    records = {record["round"]: record for record in run.teachers.get(name, {}).get("rounds", ())}
    chosen = min(records, default=1) if number is None else number
    if chosen not in records or not _is_stored(root, records[chosen]):
        raise _missing_round(run, chosen, records)
    stored: _Stored = read_arrays(root / records[chosen]["file"])
    names = tuple(stored["names"].tolist())
    queries = np.arange(*stored["rows"])
    weights = np.broadcast_to(stored["weights"], (len(queries), len(names))).astype(np.float64)
    num_classes = stored["class_factors"].shape[1]
    probs = np.stack([_read_probs(root, stored, teacher) for teacher in names], axis=1)
    factors = np.ones((len(names), num_classes))
    rule = records[chosen]["rule"]
    teachers = RoundTeachers(chosen, names, rule, 1.0, queries, probs, weights, factors)
    if "shares" not in stored:
        return replace(teachers, class_factors=factors * stored["class_factors"])
    teachers = replace(teachers, temperature=float(stored["temperature"]))
    return replace(teachers, anchored=_read_updates(root, stored, teachers))


def describe_targets(result: SeedResult, name: str) -> str:
    """Name each weighting and correction that has shaped a row's student, or return ""."""
    run = result.experiment(name)
    record = run.teachers.get(name)
    if record is None:
        return ""
    rules = dict.fromkeys(entry["rule"] for entry in record["rounds"])
    calibration = run.calibration.get(name, {})
    sources = {calibration.get(key, "none") for key in ("prior_source", "temperature_source")}
    last = "no calibration" if sources == {"none"} else "calibration"
    steps = [*rules, *record["further_steps"]] or [run.stand_in]
    return "; ".join(filter(None, [*steps, last]))


def _missing_round(run: SeedResult, number: int, records: Mapping[int, _Stored]) -> ArgumentError:
    available = [n for n, record in records.items() if _is_stored(run.folder.root, record)]
    hint = (
        "A run keeps the teachers of every round that it takes, from round 1 on. For more, use "
        "the algorithm 'anchored' and raise `algorithm.rounds`, although validation may stop early."
    )
    if number in records or (run.has_student and not run.teachers):
        hint = "Its files were deleted, or are from an older fedkd. Run it again with `--fresh`."
    elif not records:
        hint = (
            "Its method weighted no teachers, since the sites sent only statistics or votes, or "
            "the algorithm combines the replies itself. Try the algorithm 'one-shot' or 'anchored'."
        )
    return ArgumentError(
        "This row has no teachers for $key $value. Rounds with teachers: "
        f"{format_truncated(list(map(str, available))) or 'none'}.",
        key="round",
        value=number,
        code="missing_round",
        hint=hint,
    )


def _is_stored(root: Path, record: _Stored) -> bool:
    if not (root / record["file"]).is_file():
        return False
    stored = read_arrays(root / record["file"])
    files = [_probs_file(stored, teacher) for teacher in stored["names"].tolist()]
    if "students" in stored:
        files += stored["students"].tolist()[: 2 if stored["momentum"] else 1]
    return all((root / file).is_file() for file in files)


def _is_server_reply(stored: _Stored, teacher: str) -> bool:
    return teacher == SERVER and "server_reply" in stored


def _probs_file(stored: _Stored, teacher: str) -> str:
    if _is_server_reply(stored, teacher):
        return str(stored["server_reply"])
    is_independent = "replies" not in stored or f"pull/{teacher}" in stored
    return f"{stored['independent' if is_independent else 'replies']}/{teacher}/probs.npy"


def _read_probs(root: Path, stored: _Stored, teacher: str) -> Float64Array:
    """Return a teacher's probabilities in a round, shape (num_queries, num_classes)."""
    file = root / _probs_file(stored, teacher)
    if _is_server_reply(stored, teacher):
        return read_arrays(file)["outputs"].astype(np.float64)
    encoded = np.load(file)
    factors = stored["class_factors"]
    probs = decode(encoded, factors.shape[1]).astype(np.float64)
    has_predicted = prediction_mask(encoded)[:, None]
    if f"pull/{teacher}" not in stored:
        return np.where(has_predicted, probs, 0.0)
    position = stored["independent_names"].tolist().index(teacher)
    corrected = smooth_probs(probs, factors[position if len(factors) > 1 else 0])
    softened = _sharpen(np.where(has_predicted, corrected, 1.0), 1 / stored["temperature"])
    return softened[slice(*stored["rows"])]


def _read_updates(root: Path, stored: _Stored, teachers: RoundTeachers) -> AnchoredUpdates:
    """Apply an anchored round's stored factors and limits to its replies again."""

    def student(back: int) -> Float64Array:
        logits = read_arrays(root / stored["students"][back], ["transfer"])["transfer"]
        return np.asarray(logits[teachers.queries], np.float64)

    logits = student(0)
    anchor = softmax(logits, teachers.temperature)
    limit = GainLimit(anchor)
    min_share = float(stored["min_gain_share"])
    updates = _departures(stored, teachers.names, teachers.probs, anchor)
    for index, (name, share) in enumerate(zip(teachers.names, stored["shares"], strict=True)):
        if stored["is_bounded"]:
            updates[:, index] = bound_change(anchor, updates[:, index], share)
        updates[:, index] *= stored["clip_factors"][index]
        is_trusted = _is_server_reply(stored, name)
        limit.add(updates[:, index], max(share, min_share), is_trusted=is_trusted)
    last_change = logits - student(1) if stored["momentum"] else np.zeros_like(logits)
    return AnchoredUpdates(
        anchor,
        updates,
        stored["shares"],
        stored["clip_factors"],
        limit.max_gains if min_share else np.full_like(anchor, np.inf),
        float(stored["step_size"]),
        stored["momentum"] * (last_change if min_share else clip_to_median(last_change)),
        float(stored.get("detail_factor", 1)),
    )


def _departures(
    stored: _Stored, names: Sequence[str], probs: Float64Array, anchor: Float64Array
) -> Float64Array:
    """Return the teachers' updates before any limit, shaped like ``probs``."""
    num_summed = int(stored["num_summed"])
    encoding = stored["encoding"].item()
    rounded = as_received(anchor, encoding, int(stored["top_k"]), is_masked=num_summed > 0)
    updates = probs - anchor[:, None]
    for index, name in enumerate(names):
        if f"pull/{name}" in stored:
            updates[:, index] *= stored[f"pull/{name}"][:, None]
        elif not _is_server_reply(stored, name):
            scale = max(num_summed, 1) * (1 - stored["server_share"])
            updates[:, index] = scale * (probs[:, index] - rounded)
    return updates


def _sharpen(probs: Float64Array, exponent: float) -> Float64Array:
    """Raise distributions along the last axis to a power and renormalize. Zero rows stay zero."""
    largest = probs.max(axis=-1, keepdims=True)
    powers = (probs / np.where(largest > 0, largest, 1)) ** exponent
    return np.asarray(powers / powers.sum(axis=-1, keepdims=True).clip(min=1))
