"""Estimates of a client's CPU time on one core, for the plan of a run and the review of a job."""

from fedkd.federation.releases.steps import ClippedSums, VoteSums
from fedkd.federation.step import Step

SECONDS_PER_PRODUCT = 1e-10  # of a matrix product
SECONDS_PER_SAMPLE = 2e-5  # for training the smallest model on it once
TRAINING_PRODUCTS = 3  # The backward pass adds two products to each of the forward pass.
CLIPPING_PRODUCTS = 300  # Clipping and rounding a value takes as long as so many products.


def training_seconds(num_products: float) -> float:
    """Estimate the time for training once on a sample whose forward pass has so many products."""
    return SECONDS_PER_SAMPLE + SECONDS_PER_PRODUCT * TRAINING_PRODUCTS * num_products


def seconds_per_record(step: Step) -> float:
    """Estimate the CPU time for computing and clipping one record's terms in a step."""
    release = step.release
    num_products = 0
    if isinstance(release, VoteSums):  # The record is compared with the queries.
        num_products = release.shape[0] ** 2 + 2 * release.num_values
    elif isinstance(release, ClippedSums):
        # An embedding is multiplied by the step's inputs, such as a projection.
        num_sent = sum(slot.num_bytes for slot in step.inputs.values()) // 8
        num_products = step.reads_embeddings * num_sent + CLIPPING_PRODUCTS * release.num_values
    return SECONDS_PER_PRODUCT * num_products
