"""Products of a few rows with a matrix at the speed of the processor, in LLVM vectors.

Numba's own loops do not keep a tile of sums in registers, so the tile is written out::

    for a few rows r of ``rows`` and ``vectors`` panels of the matrix at a time:
        tile[r][panel] = 0                                  # all of it in registers
        for label i:
            tile[r][panel] += rows[r][i] · matrix[panel][i]     # one number times one vector
        sums[r][panel] = tile[r][panel]

Numba keeps machine code by the date of the file that calls it: touch compiled.py after a change.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from numba import types
from numba.extending import intrinsic

from fedkd.transport._kernels.simd import AVX512, INDEX_TYPE, SimdBuilder, cgutils, data_pointers

# Rows and most panels of one tile of sums: 24 of AVX-512's 32 registers, 12 of AVX2's 16. One that
# does not fit goes through memory at every label, at half the speed.
ROW_CHUNK_SIZE, PANEL_CHUNK_SIZE = (8, 3) if AVX512 else (6, 1)


def _multiply(vectors: int) -> Any:
    """Return the intrinsic that makes so many vectors of the sums of ROW_CHUNK_SIZE rows.

    =======  =============================================================================
    rows     (slots, width), flat
    slots    numbers of the rows; ROW_CHUNK_SIZE from ``first`` on are multiplied
    first    int64
    matrix   panels (width / VECTOR, labels, VECTOR), flat
    labels   int64
    sums     written: (slots, width), flat
    width    numbers in a row, int64
    panel    the first panel that is read and written, int64
    =======  =============================================================================
    """

    @intrinsic
    def multiply(
        typing: Any,
        rows: Any,
        slots: Any,
        first: Any,
        matrix: Any,
        labels: Any,
        sums: Any,
        width: Any,
        panel: Any,
    ) -> tuple[Any, Callable[..., Any]]:
        size = types.intp
        signature = types.void(rows, slots, size, matrix, size, sums, size, size)

        def generate(context: Any, builder: Any, sig: Any, args: Sequence[Any]) -> Any:
            arrays = data_pointers(context, builder, sig, args, (0, 1, 3, 5))
            code = _ProductCode(builder, sig.args[0].dtype.bitwidth)
            code.generate(arrays, args[2], args[4], args[6], args[7], vectors)
            return context.get_dummy_value()

        return signature, generate

    return multiply


multiply_three, multiply_two, multiply_one = _multiply(3), _multiply(2), _multiply(1)


class _ProductCode(SimdBuilder):
    """Writes the code of :func:`_multiply`."""

    def generate(
        self, arrays: Sequence[Any], first: Any, labels: Any, width: Any, panel: Any, vectors: int
    ) -> None:
        b, (rows, slots, matrix, sums) = self.builder, arrays
        row_starts = [
            b.mul(
                b.load(
                    b.gep(slots, [b.add(first, self.const_index(r))], source_etype=INDEX_TYPE),
                    typ=INDEX_TYPE,
                ),
                width,
            )
            for r in range(ROW_CHUNK_SIZE)
        ]
        panel_starts = [
            b.mul(
                b.mul(b.add(panel, self.const_index(v)), labels), self.const_index(self.num_lanes)
            )
            for v in range(vectors)
        ]
        tile = [
            [cgutils.alloca_once_value(b, self.full(0.0)) for _ in range(vectors)]
            for _ in row_starts
        ]
        for cell in (cell for cells in tile for cell in cells):
            b.store(self.full(0.0), cell)
        with cgutils.for_range(b, labels, intp=INDEX_TYPE) as loop:
            offset = b.mul(loop.index, self.const_index(self.num_lanes))
            entries = [self.load(matrix, b.add(start, offset)) for start in panel_starts]
            for start, cells in zip(row_starts, tile, strict=True):
                number = b.load(self.address(rows, b.add(start, loop.index)), typ=self.scalar_type)
                factor = self.splat(number)
                for cell, entry in zip(cells, entries, strict=True):
                    b.store(self.fma(factor, entry, b.load(cell, typ=self.vector_type)), cell)
        for start, cells in zip(row_starts, tile, strict=True):
            for v, cell in enumerate(cells):
                column = b.mul(b.add(panel, self.const_index(v)), self.const_index(self.num_lanes))
                self.store(b.load(cell, typ=self.vector_type), sums, b.add(start, column))
