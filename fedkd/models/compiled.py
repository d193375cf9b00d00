"""What bags of words do in machine code; Numba alone takes a fifth of a second to import."""

from __future__ import annotations

import numpy as np

from fedkd.arrays import Float32Array, Int32Array, Int64Array, UInt8Array
from fedkd.machine_code import compile_function
from fedkd.models.ngram_hashes import bucket_of

SPACE = 0x20

_bucket_of = compile_function(bucket_of)


@compile_function
def hash_ngrams(
    letters: UInt8Array, sizes: Int64Array, buckets: int
) -> tuple[Int32Array, UInt8Array]:
    """Return what :func:`fedkd.models.ngram_hashes.hash_ngrams` does."""
    if buckets < 1 or (sizes < 0).any() or sizes.sum() > (letters == SPACE).sum():
        raise ValueError("`sizes` must count the words in `letters`, and `buckets` be positive.")
    hashed = np.empty(2 * sizes.sum(), np.int32)
    single = np.zeros(buckets, np.uint8)
    count = begin = 0
    for size in sizes:
        before = -1
        for _ in range(size):
            end = begin
            while letters[end] != SPACE:
                end += 1
            hashed[count] = _bucket_of(letters[begin:end], buckets)
            single[hashed[count]] = 1
            count += 1
            if before >= 0:
                hashed[count] = _bucket_of(letters[before:end], buckets)
                count += 1
            before, begin = begin, end + 1
    return hashed[:count], single


@compile_function
def subtract_product(
    weight: Float32Array,
    bags: tuple[Int32Array, Float32Array, Int32Array],
    gradient: Float32Array,
    scale: np.float32,
) -> None:
    """Subtract ``scale`` · Xᵀ G from the weights in place; X are the bags."""
    columns, values, begins = bags
    for bag in range(len(begins)):
        end = begins[bag + 1] if bag + 1 < len(begins) else len(columns)
        for entry in range(begins[bag], end):
            row, share = weight[columns[entry]], scale * values[entry]
            for k in range(len(row)):
                row[k] -= share * gradient[bag, k]


@compile_function
def label_gradient(
    weight: Float32Array,
    bias: Float32Array,
    bags: tuple[Int32Array, Float32Array, Int32Array],
    label: Int64Array,
) -> Float32Array:
    """Return (softmax(X W + b) − one-hot labels) / bags, (bags, width)."""
    columns, values, begins = bags
    gradient = np.empty((len(begins), len(bias)), np.float32)
    for bag in range(len(begins)):
        row = gradient[bag]
        for k in range(len(row)):  # whole rows at once take Numba four times as long to compile
            row[k] = bias[k]
        end = begins[bag + 1] if bag + 1 < len(begins) else len(columns)
        for entry in range(begins[bag], end):
            read, value = weight[columns[entry]], values[entry]
            for k in range(len(row)):
                row[k] += value * read[k]
        largest = row[0]
        for k in range(len(row)):
            largest = max(largest, row[k])
        total = np.float32(0)
        for k in range(len(row)):
            row[k] = np.exp(row[k] - largest)
            total += row[k]
        total *= np.float32(len(begins))
        for k in range(len(row)):
            row[k] /= total
        row[label[bag]] -= np.float32(1 / len(begins))
    return gradient
