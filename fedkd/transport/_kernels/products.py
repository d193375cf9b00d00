"""Register-tiled matrix multiplication, as SIMD Numba intrinsics.

Numba's loops do not keep a tile of accumulators in registers, so this loop is emitted directly::

    for a few rows r of ``rows`` and ``vectors`` panels of the matrix at a time:
        tile[r][panel] = 0
        for class i:
            tile[r][panel] += rows[r][i] · matrix[panel][i]     # scalar times vector
        sums[r][panel] = tile[r][panel]

Numba's cache only tracks the calling file, so touch sinkhorn.py after editing this one.
"""

from collections.abc import Callable, Sequence
from typing import Any

from numba import types
from numba.extending import intrinsic

from fedkd.transport._kernels.simd import AVX512, INDEX_TYPE, SimdBuilder, cgutils, data_pointers

# A tile uses 24 of AVX-512's 32 registers or 12 of AVX2's 16. Spilling would halve the speed.
ROW_CHUNK_SIZE, PANEL_CHUNK_SIZE = (8, 3) if AVX512 else (6, 1)


def _multiply(vectors: int) -> Any:
    """Build a Numba intrinsic for one tile of a matrix product, ``vectors`` SIMD vectors wide.

    ``rows`` and the output ``sums`` are flattened from shape (num_slots, width), and ``matrix``
    from (num_panels, num_classes, num_lanes). The tile starts at ``slots[first]`` and ``panel``.
    """

    @intrinsic
    def multiply(
        typing: Any,
        rows: Any,
        slots: Any,
        first: Any,
        matrix: Any,
        num_classes: Any,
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


multiply_three = _multiply(3)
multiply_two = _multiply(2)
multiply_one = _multiply(1)


class _ProductCode(SimdBuilder):
    """LLVM code generator for one tile of the matrix product."""

    def generate(
        self,
        arrays: Sequence[Any],
        first: Any,
        num_classes: Any,
        width: Any,
        panel: Any,
        vectors: int,
    ) -> None:
        b = self.builder
        rows, slots, matrix, sums = arrays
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
                b.mul(b.add(panel, self.const_index(v)), num_classes),
                self.const_index(self.num_lanes),
            )
            for v in range(vectors)
        ]
        tile = [
            [cgutils.alloca_once_value(b, self.full(0.0)) for _ in range(vectors)]
            for _ in row_starts
        ]
        for cell in (cell for cells in tile for cell in cells):
            b.store(self.full(0.0), cell)
        with cgutils.for_range(b, num_classes, intp=INDEX_TYPE) as loop:
            offset = b.mul(loop.index, self.const_index(self.num_lanes))
            entries = [self.load(matrix, b.add(start, offset)) for start in panel_starts]
            for start, cells in zip(row_starts, tile, strict=True):
                scalar = b.load(self.address(rows, b.add(start, loop.index)), typ=self.scalar_type)
                factor = self.splat(scalar)
                for cell, entry in zip(cells, entries, strict=True):
                    b.store(self.fma(factor, entry, b.load(cell, typ=self.vector_type)), cell)
        for start, cells in zip(row_starts, tile, strict=True):
            for v, cell in enumerate(cells):
                column = b.mul(b.add(panel, self.const_index(v)), self.const_index(self.num_lanes))
                self.store(b.load(cell, typ=self.vector_type), sums, b.add(start, column))
