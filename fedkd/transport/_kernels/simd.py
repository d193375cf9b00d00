"""Helpers that emit LLVM vector instructions for Numba intrinsics.

For example, ``SimdBuilder.fma(a, b, c)`` emits a · b + c and returns the resulting LLVM value.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import llvmlite.binding as llvm
from llvmlite import ir
from numba.core import cgutils as untyped

REGISTER_BITS = 512
INDEX_TYPE = ir.IntType(64)
cgutils: Any = untyped
MIN_FLOAT = {32: 1e-37, 64: 1e-300}
MAX_FLOAT = {32: 1e38, 64: 1e300}
AVX512 = bool(llvm.get_host_cpu_features().get("avx512f", False))
# Cephes, logf: log(1 + t) = t − t²/2 + t³ P(t) for √½ ≤ 1 + t < √2.
LOG_COEFFICIENTS = (
    7.0376836292e-2,
    -1.1514610310e-1,
    1.1676998740e-1,
    -1.2420140846e-1,
    1.4249322787e-1,
    -1.6668057665e-1,
    2.0000714765e-1,
    -2.4999993993e-1,
    3.3333331174e-1,
)
LOG_TWO = (0.693359375, -2.12194440e-4)
ROOT_HALF_BITS = 0x3F3504F3
MANTISSA_BITS = 23


def data_pointers(
    context: Any, builder: Any, sig: Any, args: Sequence[Any], which: Sequence[int]
) -> list[Any]:
    """Return the data pointers of an intrinsic's array arguments.

    Args:
        context: Numba's code generation context.
        builder: The LLVM IR builder.
        sig: The intrinsic's Numba signature.
        args: The LLVM values of all its arguments.
        which: Positions of the arrays in ``args``.
    """
    return [context.make_array(sig.args[k])(context, builder, args[k]).data for k in which]


@dataclass(frozen=True)
class SimdBuilder:
    """Emitter of 512-bit vector instructions, which LLVM splits on CPUs with narrower registers.

    Attributes:
        builder: LLVM IR builder, positioned at the insertion point.
        bits: Floating-point width, 32 or 64.
    """

    builder: Any
    bits: int

    @property
    def scalar_type(self) -> Any:
        """The LLVM floating-point type of one lane."""
        return ir.FloatType() if self.bits == 32 else ir.DoubleType()

    @property
    def num_lanes(self) -> int:
        """Number of floats in a SIMD vector."""
        return REGISTER_BITS // self.bits

    @property
    def vector_type(self) -> Any:
        """The LLVM type of a SIMD vector."""
        return ir.VectorType(self.scalar_type, self.num_lanes)

    def clamp(self, relation: str, value: Any, bound: float) -> Any:
        """Return the elementwise maximum (">") or minimum ("<") of a vector and a bound."""
        b = self.builder
        limit = self.full(bound)
        return b.select(b.fcmp_ordered(relation, value, limit), value, limit)

    def splat(self, value: Any) -> Any:
        """Broadcast a scalar to all lanes of a vector."""
        empty = ir.Constant(self.vector_type, ir.Undefined)
        mask = ir.Constant(ir.VectorType(ir.IntType(32), self.num_lanes), [0] * self.num_lanes)
        first_lane = self.builder.insert_element(empty, value, self.const_index(0))
        return self.builder.shuffle_vector(first_lane, empty, mask)

    def fma(self, a: Any, b: Any, c: Any) -> Any:
        """Emit a SIMD fused multiply-add, a · b + c."""
        return self.call("fmuladd", a, b, c)

    def call(self, name: str, *args: Any) -> Any:
        """Call an LLVM vector intrinsic such as ``fabs``."""
        kind = ir.FunctionType(self.vector_type, [self.vector_type] * len(args))
        function = self.function(kind, f"llvm.{name}.v{self.num_lanes}f{self.bits}")
        return self.builder.call(function, args)

    def function(self, kind: Any, name: str) -> Any:
        """Look up a function in the LLVM module, declaring it if necessary."""
        return cgutils.get_or_insert_function(self.builder.module, kind, name)

    def load(self, base: Any, offset: Any) -> Any:
        """Emit an LLVM load of the SIMD vector at ``base[offset]``."""
        return self.builder.load(
            self.address(base, offset), align=self.bits // 8, typ=self.vector_type
        )

    def store(self, value: Any, base: Any, offset: Any) -> None:
        """Emit LLVM code that writes a SIMD vector to ``base[offset]``."""
        pointer = self.builder.bitcast(self.address(base, offset), ir.PointerType(self.vector_type))
        self.builder.store(value, pointer, align=self.bits // 8)

    def address(self, base: Any, offset: Any) -> Any:
        """Emit LLVM code that computes the address of ``base[offset]``."""
        return self.builder.gep(base, [offset], source_etype=self.scalar_type)

    def full(self, value: float) -> Any:
        """Return an LLVM vector constant with the same value in every SIMD lane."""
        return ir.Constant(self.vector_type, [value] * self.num_lanes)

    @staticmethod
    def const_index(value: int) -> Any:
        """Return an LLVM integer constant for use as an array index."""
        return ir.Constant(INDEX_TYPE, value)

    @property
    def min_float(self) -> float:
        """Smallest value whose reciprocal and square root are numerically safe."""
        return MIN_FLOAT[self.bits]

    @contextmanager
    def loop_over(self, width: Any) -> Iterator[Any]:
        """Emit an LLVM loop over ``width`` elements, yielding the offset of each SIMD vector."""
        step = self.const_index(self.num_lanes)
        with cgutils.for_range_slice(
            self.builder, self.const_index(0), width, step, INDEX_TYPE
        ) as (offset, _):
            yield offset

    def reduce_sum(self, vector: Any) -> Any:
        """Emit LLVM code that sums the lanes of a SIMD vector."""
        kind = ir.FunctionType(self.scalar_type, [self.scalar_type, self.vector_type])
        reduce = self.function(kind, f"llvm.vector.reduce.fadd.v{self.num_lanes}f{self.bits}")
        zero = ir.Constant(self.scalar_type, 0.0)
        return self.builder.call(reduce, [zero, vector], fastmath=("reassoc",))

    def reciprocal(self, z: Any) -> Any:
        """Return 1/z. For float32 on AVX-512, refine a 14-bit estimate with one Newton step."""
        y = self.approx_reciprocal(z)
        if self.bits == 64 or not AVX512:
            return y
        correction = self.fma(self.builder.fneg(z), y, self.full(2.0))
        return self.builder.fmul(y, correction)

    def approx_reciprocal(self, z: Any) -> Any:
        """Return 1/z with at least 14 bits of precision."""
        if self.bits == 64 or not AVX512:
            return self.builder.fdiv(self.full(1.0), z)
        return self._avx512_estimate("rcp14", z)

    def sqrt(self, z: Any) -> Any:
        """Return √z. For float32 on AVX-512, refine a 14-bit estimate with one Newton step."""
        if self.bits == 64 or not AVX512:
            return self.call("sqrt", z)
        b = self.builder
        y = self._avx512_estimate("rsqrt14", z)
        estimate = b.fmul(z, y)
        error = self.fma(b.fneg(estimate), y, self.full(1.0))
        return self.fma(b.fmul(estimate, self.full(0.5)), error, estimate)

    def log(self, z: Any) -> Any:
        """Emit LLVM code for log z, which gives NaN if z is close to underflow or overflow."""
        b = self.builder
        low = b.fcmp_ordered(">=", z, self.full(MIN_FLOAT[self.bits]))
        high = b.fcmp_ordered("<=", z, self.full(MAX_FLOAT[self.bits]))
        result = self._log_float32(z) if self.bits == 32 else self.call("log", z)
        return b.select(b.and_(low, high), result, self.full(float("nan")))

    def _log_float32(self, z: Any) -> Any:
        """Return log z = power · log 2 + log(mantissa), the latter by Cephes' polynomial."""
        b = self.builder
        kind = ir.VectorType(ir.IntType(32), self.num_lanes)

        def constant(value: int) -> Any:
            return ir.Constant(kind, [value] * self.num_lanes)

        bits = b.bitcast(z, kind)
        power = b.ashr(b.sub(bits, constant(ROOT_HALF_BITS)), constant(MANTISSA_BITS))
        mantissa = b.sub(bits, b.shl(power, constant(MANTISSA_BITS)))
        t = b.fsub(b.bitcast(mantissa, self.vector_type), self.full(1.0))
        series = self.full(LOG_COEFFICIENTS[0])
        for factor in LOG_COEFFICIENTS[1:]:
            series = self.fma(series, t, self.full(factor))
        square = b.fmul(t, t)
        exponent = b.sitofp(power, self.vector_type)
        rest = self.fma(exponent, self.full(LOG_TWO[1]), b.fmul(b.fmul(series, t), square))
        rest = self.fma(square, self.full(-0.5), rest)
        return self.fma(exponent, self.full(LOG_TWO[0]), b.fadd(t, rest))

    def _avx512_estimate(self, name: str, z: Any) -> Any:
        mask = ir.IntType(16)
        kind = ir.FunctionType(self.vector_type, [self.vector_type, self.vector_type, mask])
        estimate = self.function(kind, f"llvm.x86.avx512.{name}.ps.512")
        return self.builder.call(estimate, [z, self.full(0.0), ir.Constant(mask, -1)])
