"""Serve any scheduled step: plain or masked, and exact or with local or distributed noise.

A request only selects a step. Its function, shapes, bound and share of the budget come from the
schedule that this client derives itself, and everything is checked before private data is read.

:func:`serve_step` runs after the gate has authorized the request, and passes it on:

- A statistic goes to :mod:`clients.statistic_requests`.
- A step that sees only the trained teacher goes to :mod:`clients.teacher_steps`.
- Any other step runs on the private samples in :mod:`clients.site`.

Sums get their DP noise in :mod:`clients.sums`, and masks come from
:mod:`clients.secure_aggregation`. The release then returns to the gate.
"""

from dataclasses import replace
from functools import partial

import numpy as np
from flwr.app import RecordDict

from fedkd._utils.arrays import GenericArray, Int64Array
from fedkd.algorithms import job_schedule
from fedkd.data.samples import Samples
from fedkd.errors import ReleaseError
from fedkd.federation.privacy.accountant import PrivacyEvent
from fedkd.federation.privacy.config import get_mechanism
from fedkd.federation.privacy.keystream import NoiseStream
from fedkd.federation.privacy.people import sum_over_people
from fedkd.federation.privacy.secure_aggregation.fixed_point import SumWeighting, quantize
from fedkd.federation.privacy.secure_aggregation.terms import session_name
from fedkd.federation.protocol.encoding import probability_dtype
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.protocol.messages import ROUND, metrics_content
from fedkd.federation.protocol.release import Release, check_field
from fedkd.federation.releases.predictions import MaskedPredictions, Probabilities
from fedkd.federation.releases.statistic import STATISTIC_ROWS, Query
from fedkd.federation.releases.steps import (
    ClippedSums,
    Delivery,
    EncodedSums,
    Predictions,
    StatisticSums,
    Sums,
)
from fedkd.federation.step import Step

from .client import Client
from .gate import get_gate
from .pruning import prune_before
from .release_parts import is_masked, requested_rows
from .secure_aggregation import SecureAggregationClient
from .site import LocalSite
from .statistic_requests import StatisticRequest, check_share_is_left
from .sums import Draw, Drawn, Term
from .teacher_steps import serve_teacher_step
from .teachers.classifier_client import ClassifierClient


def requested_step(client: Client, fields: Fields) -> Step:
    """Return the step that a request names, or raise ``ReleaseError`` if it is not scheduled."""
    return client.full_schedule.step(str(fields["step"]), int(fields.get(ROUND, 0)))


def serve_step(
    client: Client,
    fields: Fields,
    site_type: type[LocalSite] = LocalSite,
    teacher_type: type[ClassifierClient] = ClassifierClient,
) -> Release | RecordDict:
    """Take the step that a request names, and return its release or a chunk of it.

    Args:
        client: The client.
        fields: The untrusted request, which the gate has authorized.
        site_type: The class that runs the step's function.
        teacher_type: The class that provides the teacher's outputs.

    Raises:
        PolicyError: If the client has taken the step with other inputs.
        ReleaseError: If the step is not scheduled, lacks an input, or would not be masked with
            peers that got the same inputs.
    """
    step = requested_step(client, fields)
    check_share_is_left(client, step)
    if isinstance(step.release, Delivery):
        raise ReleaseError(
            "The step $value runs as its input arrives.", key="step", value=step.name
        )
    if isinstance(step.release, StatisticSums):
        session = _join_session(client, step, fields)
        return StatisticRequest.parse(client, step.release.statistic, fields).release(session)
    if step.on_teacher:
        prune_before(client, step)
        return serve_teacher_step(teacher_type(client), step, fields)
    total = int(fields["total_samples"]) if step.weighted else 0
    if step.weighted and total < 1:
        raise ReleaseError("$key must be positive, not $value.", key="total_samples", value=total)
    site = site_type(client, step, total)
    check_field("transfer_id", fields["transfer_id"], site.queries_id)
    session = _open_session(site, fields) if step.release else None
    if fields["inputs"] != site.common_digest:
        raise ReleaseError("This client received other $key for the step.", key="inputs")
    site.check_ready()
    site.pin()
    prune_before(client, step)
    if isinstance(step.release, Predictions):
        return _release_predictions(site, step.release.rows, fields, session)
    if isinstance(step.release, Sums):
        return _release_sums(site, step.release, session)
    site.values()
    return metrics_content({"round": step.round})


def _join_session(client: Client, step: Step, fields: Fields) -> SecureAggregationClient | None:
    """Return the step's secure aggregation session, or None if the job has no masks."""
    if not is_masked(client.config.secure_aggregation, step, fields):
        return None
    session = SecureAggregationClient.from_request(client, fields)
    if session.terms.session != session_name(step.name, str(fields["transfer_id"]), step.round):
        raise ReleaseError("This secure aggregation is for another step or round.", key="session")
    return session


def _open_session(site: LocalSite, fields: Fields) -> SecureAggregationClient | None:
    """Join any secure sum of the step, and check that its members all got the same inputs.

    The terms that every member signs must have this client's digest and history. Otherwise, the
    server could steer all other clients to known outputs, and read this client's from the sum
    (Pasquini et al., 2022).
    """
    step = site.step
    session = _join_session(site.client, step, fields)
    if session is None:
        return None
    settings = session.terms.settings
    if isinstance(step.release, Sums):
        _encoding(site, step.release, session)  # Refuse a wrong precision before the step runs.
    for key, own in (("inputs", site.digest), ("history", site.history)):
        if settings.get(key) != own:
            raise ReleaseError("This client has other $key than its peers.", key=key)
    if isinstance(step.release, Predictions) and "noise_multiplier" in settings:
        raise ReleaseError("Predictions have no $key to rely on.", key="noise_multiplier")
    if step.weighted:
        _check_total(session, site.total_samples)
    return session


def _encoding(site: LocalSite, sums: Sums, session: SecureAggregationClient | None) -> EncodedSums:
    """Return how a step's sums are sent, after checking any precision that the server has chosen.

    The server derives it from the clients' sizes, and all members sign the same value. A huge one
    would round the smaller clients' values to zero, and leave those of the largest. A tiny one
    would shift the larger values out of the 32 bits, and leave those of the smallest.
    """
    if session is None or sums.has_fixed_precision:
        return EncodedSums(name=site.step.name, sums=sums)
    precision = float(session.terms.settings.get("precision", 0))
    finest = sums.finest_precision(site.client.num_teacher_samples or 1)
    if not finest <= precision <= sums.coarsest_precision:
        message = "The sum's $key is $value, which is outside the range that this client accepts."
        raise ReleaseError(message, key="precision", value=precision)
    return EncodedSums(name=site.step.name, sums=sums, masked_precision=precision)


def _check_total(session: SecureAggregationClient, total_samples: int) -> None:
    """Refuse a weighted step unless ``total_samples`` is the members' total, in every round.

    A client's weight is its size divided by that total, capped at 1. With two understated totals,
    the cap would scale the largest client differently from all others, and the server could solve
    the two sums for its values. With a huge total, the smaller clients' values would round to zero.
    """
    client = session.client
    if session.terms.settings.get("total_samples") != total_samples:
        raise ReleaseError("The peers have signed another $key.", key="total_samples")
    if client.config.deployed:  # A simulation has no roster.
        session.verified_size(client.num_teacher_samples or 0, SumWeighting())
    if not client.config.sum_weighting.allows_absentees:
        session.pin("total_samples", total_samples, per_job=True)


def _header(site: LocalSite) -> Release:
    """Return a step's release, still without arrays."""
    step = site.step
    return Release(
        step.name,
        {},
        site.queries_id,
        site.client.label_id,
        STATISTIC_ROWS,
        mechanism=f"step {step.name} of round {step.round}",
        origin=site.digest,
        applied_mechanism=get_mechanism(site.client.policy).name,
        reveals=step.describe(site.client.min_document_frequency),
    )


def _release_predictions(
    site: LocalSite, rows: range, fields: Fields, session: SecureAggregationClient | None
) -> Release:
    start, stop = requested_rows(fields, rows)
    chunk = site.values().reshape(len(rows), -1)[start - rows.start : stop - rows.start]
    probs = chunk.astype(np.float32).astype(probability_dtype(site.client.config.encoding))
    header = replace(_header(site), row_range=(start, stop))
    if session is None:
        return replace(header, kind=Probabilities.kind, arrays={"probs": probs})
    columns = np.hstack([probs, np.tile(site.summary(), (len(probs), 1))], dtype=np.float64)
    values = quantize(columns.clip(0, 1), len(session.terms.members), "uniform")
    return session.mask(replace(header, kind=MaskedPredictions.kind), values)


def _release_sums(site: LocalSite, sums: Sums, session: SecureAggregationClient | None) -> Release:
    """Release a step's sums, with any DP noise and masks."""
    client = site.client
    encoded = _encoding(site, sums, session)
    query = Query(site.facts.num_classes, ())
    compute = partial(exact_integers, site, encoded, query)
    budget_share = job_schedule(client.config).budget_share(site.step)
    term = Term(client, _header(site), encoded, query, budget_share, compute)
    # Plain, unclipped sums get no DP noise, and the site already stores them for retries.
    if not (session or isinstance(sums, ClippedSums)):
        values = site.values().astype(np.float32) if encoded.is_float else compute()
        return replace(term.header, arrays=encoded.unflatten(values, query))

    def draw_once(header: Release, draw: Draw) -> Drawn:
        def draw_within_budget(stream: NoiseStream) -> dict[str, GenericArray]:
            event = header.privacy_cost.event
            if event and client.config.deployed:  # Do not store what can never be sent.
                get_gate(client).accountant.check_budget(PrivacyEvent.from_dict(event))
            return draw(stream)

        purpose = repr((client.run_name, site.digest, term.noise))
        mechanism = get_mechanism(client.policy).name
        return client.release_once(purpose, mechanism, draw_within_budget, step=term.step)

    if session is None:
        return term.plain(draw_once)
    is_stored = not isinstance(sums, ClippedSums)
    return term.masked(session, term.agreed_noise(session), site.digest, is_stored=is_stored)


def exact_integers(site: LocalSite, integers: EncodedSums, query: Query) -> Int64Array:
    """Return a step's fixed-point sums before any DP noise, shape (num_values,).

    Under DP, they are clipped for the unit that the policy protects: a record, person or client.
    """
    client = site.client
    unit = client.policy.protected_unit

    def encode(values: GenericArray) -> Int64Array:
        arrays = integers.unflatten(values, query)
        return integers.encode(arrays, query, client_level=unit == "client")

    def sum_records(records: Samples) -> Int64Array:
        return encode(site.clipped_sum(records))

    if not isinstance(integers.sums, ClippedSums):
        return encode(np.rint(integers.scale * site.values()))
    data = client.load_private_data("private")
    if unit == "person":
        return sum_over_people(sum_records, data, integers.sent_sensitivity(query))
    return sum_records(data)
