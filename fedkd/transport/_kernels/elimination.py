"""Elementwise Sinkhorn updates for one pair of marginals, as SIMD Numba intrinsics.

For a kernel K with a unit diagonal, scalings u and v, and the off-diagonal sums s = (K − I) v and
q = (K − I)ᵀ u, the plan diag(u) K diag(v) has the marginals u (s + v) and v (q + u). Most mass
stays on the diagonal, where standard Sinkhorn converges slowly. Each half-step therefore solves a
quadratic for both scalings of a class, with those of the other classes fixed::

    u' (s + v') = a  and  v' (q + u') = b

Only u' is stored, and the next half-step does the same for v.

Arrays are flat, with rows zero-padded to the SIMD width. ``x_at`` is the offset of a row in ``x``,
and ``at`` is the offset of a solver slot in the state arrays.

Numba's cache only tracks the calling file, so touch sinkhorn.py after editing this one.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from llvmlite import ir
from numba import types
from numba.extending import intrinsic

from fedkd.transport._kernels.simd import SimdBuilder, cgutils, data_pointers

MIN_SUM = {32: 1e-18, 64: 1e-150}
MIN_RATIO, MAX_RATIO = 0.25, 4.0  # bounds on the update ratio used for over-relaxation


@intrinsic
def init_scalings(
    typing: Any,
    marginal: Any,
    marginal_at: Any,
    other_marginal: Any,
    other_at: Any,
    mean_entry: Any,
    scaling: Any,
    sums: Any,
    at: Any,
    width: Any,
) -> tuple[Any, Callable[..., Any]]:
    """Initialize one Sinkhorn scaling vector and the off-diagonal kernel sums of the other.

    The guess assumes equidistant classes, with sums of √(mean_entry · (moved mass + mean_entry)).

    Args:
        typing: Numba's typing context, which callers do not pass.
        marginal: Flat array of the marginals a.
        marginal_at: Offset of this pair's row in ``marginal``.
        other_marginal: Flat array of the marginals b.
        other_at: Offset of this pair's row in ``other_marginal``.
        mean_entry: Mean off-diagonal entry of the kernel.
        scaling: State array that receives the scaling u.
        sums: State array that receives the sums s.
        at: Offset of the solver slot in the state arrays.
        width: Length of a padded row.
    """
    size = types.intp
    signature = types.void(
        marginal, size, other_marginal, size, mean_entry, scaling, sums, size, size
    )

    def generate(context: Any, builder: Any, sig: Any, args: Sequence[Any]) -> Any:
        x, y, scaling, sums = data_pointers(context, builder, sig, args, (0, 2, 5, 6))
        code = _EliminationCode(builder, sig.args[0].dtype.bitwidth)
        code.initialize((x, args[1]), (y, args[3]), args[4], (scaling, sums), args[7], args[8])
        return context.get_dummy_value()

    return signature, generate


def _half_step(*, with_error: bool) -> Any:
    """Build the Numba intrinsic that updates one of the two Sinkhorn scaling vectors in place.

    To update u, ``sums``, ``other_sums``, ``other_scaling`` and ``marginal`` are s, q, v and a. To
    update v, they are q, s, u and b. A positive ``relaxation`` multiplies the scaling by about
    t^(1 + relaxation) instead of the update ratio t. A negative one, with ``with_error``, selects
    the standard Sinkhorn update, which satisfies the marginal up to rounding.

    With ``with_error``, the intrinsic returns a bound on the L1 marginal error (otherwise 0):
    Σ |u (s + v) − a| + |v (q + u) − b| + s |u − u_old|. The last term accounts for q being stale.
    """

    @intrinsic
    def half_step(
        typing: Any,
        sums: Any,
        other_sums: Any,
        other_scaling: Any,
        scaling: Any,
        at: Any,
        marginal: Any,
        marginal_at: Any,
        other_marginal: Any,
        other_at: Any,
        relaxation: Any,
        width: Any,
    ) -> tuple[Any, Callable[..., Any]]:
        size = types.intp
        rows = (sums, other_sums, other_scaling, scaling, size)
        signature = sums.dtype(*rows, marginal, size, other_marginal, size, relaxation, size)

        def generate(context: Any, builder: Any, sig: Any, args: Sequence[Any]) -> Any:
            *rows, x, y = data_pointers(context, builder, sig, args, (0, 1, 2, 3, 5, 7))
            code = _EliminationCode(builder, sig.args[0].dtype.bitwidth, with_error)
            return code.half_step(rows, args[4], (x, args[6]), (y, args[8]), args[9], args[10])

        return signature, generate

    return half_step


update = _half_step(with_error=False)
update_with_error = _half_step(with_error=True)


@intrinsic
def write_potentials(
    typing: Any,
    s: Any,
    q: Any,
    u: Any,
    v: Any,
    at: Any,
    a: Any,
    a_at: Any,
    b: Any,
    b_at: Any,
    padding: Any,
    log_diagonal: Any,
    epsilon: Any,
    num_classes: Any,
    width: Any,
    f: Any,
    f_at: Any,
    g: Any,
    g_at: Any,
) -> tuple[Any, Callable[..., Any]]:
    """Write the Sinkhorn dual potentials f and g and return the transport cost <a, f> + <b, g>.

    f = −ε log(s + v) and g = −ε (log(b/v) + log D), shifted so that f has mean 0, where D is the
    Gibbs kernel's diagonal. If b is 0, q + u replaces b/v. Overflow or underflow results in NaN.

    Args:
        typing: Numba's typing context, which callers do not pass.
        s: State array of the off-diagonal sums (K − I) v.
        q: State array of the off-diagonal sums (K − I)ᵀ u.
        u: State array of the source scalings.
        v: State array of the target scalings.
        at: Offset of the solver slot in the state arrays.
        a: Flat array of the source marginals.
        a_at: Offset of this pair's row in ``a``.
        b: Flat array of the target marginals.
        b_at: Offset of this pair's row in ``b``.
        padding: Mask that is 1 for padding and 0 for classes, shape (width,).
        log_diagonal: Zero-padded log D, shape (width,).
        epsilon: Entropic regularization ε, in units of the cost.
        num_classes: Length of a row without its padding.
        width: Length of a padded row.
        f: Flat array that receives the potential of ``a``.
        f_at: Offset of this pair's row in ``f``.
        g: Flat array that receives the potential of ``b``.
        g_at: Offset of this pair's row in ``g``.
    """
    size = types.intp
    rows = (s, q, u, v, size, a, size, b, size, padding, log_diagonal)
    signature = s.dtype(*rows, epsilon, size, size, f, size, g, size)

    def generate(context: Any, builder: Any, sig: Any, args: Sequence[Any]) -> Any:
        rows = data_pointers(context, builder, sig, args, (0, 1, 2, 3, 9, 10))
        x, y, f, g = data_pointers(context, builder, sig, args, (5, 7, 14, 16))
        code = _EliminationCode(builder, sig.args[0].dtype.bitwidth)
        marginals = (x, args[6]), (y, args[8])
        potentials = (f, args[15]), (g, args[17])
        return code.finish(rows, args[4], *marginals, args[11], args[12], args[13], *potentials)

    return signature, generate


@dataclass(frozen=True)
class _EliminationCode(SimdBuilder):
    """LLVM code generator for the Sinkhorn updates. Marginals are (pointer, offset) tuples."""

    with_error: bool = False

    def half_step(
        self,
        rows: Sequence[Any],
        at: Any,
        marginal: Any,
        other_marginal: Any,
        relaxation: Any,
        width: Any,
    ) -> Any:
        """Emit LLVM code that updates one Sinkhorn scaling vector, optionally over-relaxed."""
        b = self.builder
        zero = ir.Constant(self.scalar_type, 0.0)
        error = cgutils.alloca_once(b, self.vector_type)
        b.store(self.full(0.0), error)
        omega = self.splat(relaxation)

        def loop(standard: bool, omega: Any) -> None:
            self._loop(rows, (at, marginal, other_marginal, width), standard, omega, error)

        with b.if_else(b.fcmp_ordered(">", relaxation, zero)) as (relaxed, other):
            with relaxed:
                loop(False, omega)
            with other:
                if self.with_error:
                    with b.if_else(b.fcmp_ordered("<", relaxation, zero)) as (standard, unrelaxed):
                        with standard:
                            loop(True, None)
                        with unrelaxed:
                            loop(False, None)
                else:
                    loop(False, None)
        return self.reduce_sum(b.load(error, typ=self.vector_type))

    def _loop(
        self, rows: Sequence[Any], operands: Sequence[Any], standard: bool, omega: Any, error: Any
    ) -> None:
        b = self.builder
        sums, other_sums, other_scaling, scaling = rows
        at, marginal, other_marginal, width = operands
        with self.loop_over(width) as i:
            offset = b.add(at, i)
            s = self.load(sums, offset)
            x = self.load(marginal[0], b.add(marginal[1], i))
            y = self.load(other_marginal[0], b.add(other_marginal[1], i))
            q = self.load(other_sums, offset)
            old = self.load(scaling, offset) if omega is not None or self.with_error else None
            v = self.load(other_scaling, offset) if standard or self.with_error else None
            if standard:
                denominator = self.clamp(">", b.fadd(s, v), self.min_float)
                new = b.fmul(x, self.reciprocal(denominator))
            else:
                new = self._solve_quadratic(s, q, x, y)
            if omega is not None:
                ratio = b.fmul(new, self.approx_reciprocal(self.clamp(">", old, self.min_float)))
                ratio = self.clamp("<", self.clamp(">", ratio, MIN_RATIO), MAX_RATIO)
                factor = self.fma(omega, b.fsub(ratio, self.full(1.0)), self.full(1.0))
                new = b.fmul(new, factor)
            self.store(new, scaling, offset)
            if self.with_error:
                residual = self.fma(new, b.fadd(s, v), b.fneg(x))
                other_residual = self.fma(v, b.fadd(q, new), b.fneg(y))
                both = b.fadd(self.call("fabs", residual), self.call("fabs", other_residual))
                moved = self.call("fabs", b.fsub(new, old))
                b.store(
                    b.fadd(b.load(error, typ=self.vector_type), self.fma(moved, s, both)), error
                )

    def initialize(
        self,
        marginal: Any,
        other_marginal: Any,
        mean_entry: Any,
        outputs: Sequence[Any],
        at: Any,
        width: Any,
    ) -> None:
        """Emit LLVM code that computes the initial guess for the Sinkhorn scaling vectors."""
        b = self.builder
        distance = cgutils.alloca_once(b, self.vector_type)
        b.store(self.full(0.0), distance)
        with self.loop_over(width) as i:
            difference = b.fsub(
                self.load(marginal[0], b.add(marginal[1], i)),
                self.load(other_marginal[0], b.add(other_marginal[1], i)),
            )
            absolute = self.call("fabs", difference)
            b.store(b.fadd(b.load(distance, typ=self.vector_type), absolute), distance)
        moved = b.fmul(
            self.reduce_sum(b.load(distance, typ=self.vector_type)),
            ir.Constant(self.scalar_type, 0.5),
        )
        square = b.fmul(self.splat(mean_entry), b.fadd(self.splat(moved), self.splat(mean_entry)))
        guess = self.sqrt(self.clamp(">", square, self.min_float))
        with self.loop_over(width) as i:
            x = self.load(marginal[0], b.add(marginal[1], i))
            y = self.load(other_marginal[0], b.add(other_marginal[1], i))
            self.store(self._solve_quadratic(guess, guess, x, y), outputs[0], b.add(at, i))
            self.store(guess, outputs[1], b.add(at, i))

    def finish(
        self,
        rows: Sequence[Any],
        at: Any,
        a: Any,
        other_marginal: Any,
        epsilon: Any,
        num_classes: Any,
        width: Any,
        f_row: Any,
        g_row: Any,
    ) -> Any:
        """Emit LLVM code that converts Sinkhorn scalings to dual potentials and their cost."""
        b = self.builder
        s, q, u, v, padding, log_diagonal = rows
        scale = b.fneg(self.splat(epsilon))
        sum_f = cgutils.alloca_once(b, self.vector_type)
        value = cgutils.alloca_once(b, self.vector_type)
        b.store(self.full(0.0), sum_f)
        b.store(self.full(0.0), value)
        with self.loop_over(width) as i:
            offset = b.add(at, i)
            # Adding the padding mask makes the padded lanes log 1 = 0.
            pad = self.load(padding, i)
            vs = self.load(v, offset)
            f = b.fmul(scale, self.log(b.fadd(b.fadd(self.load(s, offset), vs), pad)))
            y = self.load(other_marginal[0], b.add(other_marginal[1], i))
            empty = b.fadd(b.fadd(self.load(q, offset), self.load(u, offset)), pad)
            has_mass = b.fcmp_ordered(">", y, self.full(0.0))
            divisor = b.select(has_mass, vs, self.full(1.0))
            sums = b.select(has_mass, b.fmul(y, self.reciprocal(divisor)), empty)
            g = b.fmul(scale, b.fadd(self.log(sums), self.load(log_diagonal, i)))
            self.store(f, f_row[0], b.add(f_row[1], i))
            self.store(g, g_row[0], b.add(g_row[1], i))
            b.store(b.fadd(b.load(sum_f, typ=self.vector_type), f), sum_f)
            part = self.fma(y, g, b.load(value, typ=self.vector_type))
            b.store(self.fma(self.load(a[0], b.add(a[1], i)), f, part), value)
        count = b.sitofp(num_classes, self.scalar_type)
        mean = self.splat(b.fdiv(self.reduce_sum(b.load(sum_f, typ=self.vector_type)), count))
        with self.loop_over(width) as i:
            for (data, start), shift in ((f_row, b.fneg(mean)), (g_row, mean)):
                position = b.add(start, i)
                self.store(b.fadd(self.load(data, position), shift), data, position)
        return self.reduce_sum(b.load(value, typ=self.vector_type))

    def _solve_quadratic(self, s: Any, r: Any, marginal: Any, other_marginal: Any) -> Any:
        """Solve x (s + y) = marginal, y (r + x) = other_marginal for the Sinkhorn scaling x.

        x is the positive root of s x² − (marginal − other_marginal − s r) x − marginal r, computed
        with the form of the quadratic formula that avoids cancellation.
        """
        b = self.builder
        min_sum = MIN_SUM[self.bits]
        s = self.clamp(">", s, min_sum)
        r = self.clamp(">", r, min_sum)
        product = b.fmul(s, r)
        linear = b.fsub(b.fsub(marginal, other_marginal), product)
        double = b.fadd(marginal, marginal)
        square = self.fma(linear, linear, b.fmul(b.fadd(double, double), product))
        root = self.sqrt(self.clamp(">", square, self.min_float))
        q = b.fadd(root, self.call("fabs", linear))
        positive = b.fcmp_ordered(">", linear, self.full(0.0))
        numerator = b.select(positive, q, b.fmul(double, r))
        denominator = b.select(positive, b.fadd(s, s), q)
        return b.fmul(numerator, self.reciprocal(denominator))
