"""The parts of a Sinkhorn step that treat the labels of one pair one by one, in LLVM vectors.

For a kernel K with a unit diagonal, scalings u and v, and the sums over the *other* labels
s = (K − I) v and q = (K − I)ᵀ u, the plan diag(u) K diag(v) has the marginals u (s + v) and
v (q + u). Sinkhorn would fit u with v held. A half-step here solves for both scalings of a label
with those of the other labels held::

    u' (s + v') = a  and  v' (q + u') = b        label by label: the root of a quadratic

since most of a label's mass stays where it is, and that part of the plan is what Sinkhorn is slow
to settle. Only u' is kept; the next half-step does the same for v.

Rows are padded to whole vectors: with ones in ``padding``, with zeros elsewhere. Arrays are flat;
an argument ``x_at`` says where the row of ``x`` begins, ``at`` where those of a slot do.

Numba keeps machine code by the date of the file that calls it: touch compiled.py after a change.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from llvmlite import ir
from numba import types
from numba.extending import intrinsic

from fedkd.transport._kernels.simd import SimdBuilder, cgutils, data_pointers

MIN_SUM = {32: 1e-18, 64: 1e-150}
MIN_RATIO, MAX_RATIO = 0.25, 4.0  # that over-relaxation extrapolates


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
    """Write a scaling to begin with, and the sums of the other scaling that go with it.

    Were the labels equally far apart, the sums over the other labels would be about √(mean entry ·
    mass to be moved), those of the other scaling too, and the mean entry where none is to be moved.
    """
    size = types.intp
    signature = types.void(
        marginal, size, other_marginal, size, mean_entry, scaling, sums, size, size
    )

    def generate(context: Any, builder: Any, sig: Any, args: Sequence[Any]) -> Any:
        x, y, scaling, sums = data_pointers(context, builder, sig, args, (0, 2, 5, 6))
        code = _EliminationCode(builder, sig.args[0].dtype.bitwidth)
        code.begin((x, args[1]), (y, args[3]), args[4], (scaling, sums), args[7], args[8])
        return context.get_dummy_value()

    return signature, generate


def _half_step(*, measured: bool) -> Any:
    """Return the intrinsic of a half-step for one pair, which writes ``scaling``.

    ==============  ======================================================================
    sums            of the other scaling over the other labels: s for u, q for v
    other_sums      of this scaling, as it was: q for u, s for v
    other_scaling   v for u, u for v
    scaling         read and written: u or v
    at              where the slot's rows begin in these four
    marginal        a for u, b for v
    other_marginal  b for u, a for v
    relaxation      > 0: the step is stretched, scaling · t^(1 + relaxation) near the fixed point,
                    t being the ratio of new to old kept within [1/4, 4]; 0: as solved;
                    < 0, where measured: Sinkhorn's own step marginal / (sums + other scaling), in
                    which the plan's marginal is as exact as rounding allows
    width           numbers in a row
    ==============  ======================================================================

    Where ``measured`` it returns a bound of the L1 error of both marginals of the plan,
    Σ |u (s + v) − a| + |v (q + u) − b| + s |u − u before|, whose last term bounds what q has
    changed by since it was summed; else zero.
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
            code = _EliminationCode(builder, sig.args[0].dtype.bitwidth, measured)
            return code.half_step(rows, args[4], (x, args[6]), (y, args[8]), args[9], args[10])

        return signature, generate

    return half_step


update = _half_step(measured=False)
update_with_error = _half_step(measured=True)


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
    labels: Any,
    width: Any,
    f: Any,
    f_at: Any,
    g: Any,
    g_at: Any,
) -> tuple[Any, Callable[..., Any]]:
    """Write the dual potentials of one pair and return <a, f> + <b, g>.

    f = −ε log(s + v) less its mean, g = −ε (log(b/v) + log D) plus that mean, D being the diagonal
    that the kernel was divided by. Where b is 0, q + u stands for b/v. The value and the row are no
    numbers where a logarithm is out of range.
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
    """Writes the code of the intrinsics above; a row is where its array lies and its offset."""

    measured: bool = False

    def half_step(
        self,
        rows: Sequence[Any],
        at: Any,
        marginal: Any,
        other_marginal: Any,
        relaxation: Any,
        width: Any,
    ) -> Any:
        """Write a half-step, with a loop for each of stretched, plain and other steps."""
        b, zero = self.builder, ir.Constant(self.scalar_type, 0.0)
        error = cgutils.alloca_once(b, self.vector_type)
        b.store(self.full(0.0), error)
        stretch = self.splat(relaxation)

        def loop(plain: bool, stretch: Any) -> None:
            places = (at, marginal, other_marginal, width)
            self._loop(rows, places, plain, stretch, error)

        with b.if_else(b.fcmp_ordered(">", relaxation, zero)) as (stretched, other):
            with stretched:
                loop(False, stretch)
            with other:
                if self.measured:
                    with b.if_else(b.fcmp_ordered("<", relaxation, zero)) as (plain, solved):
                        with plain:
                            loop(True, None)
                        with solved:
                            loop(False, None)
                else:
                    loop(False, None)
        return self.reduce_sum(b.load(error, typ=self.vector_type))

    def _loop(
        self, rows: Sequence[Any], places: Sequence[Any], plain: bool, stretch: Any, error: Any
    ) -> None:
        b, (sums, other_sums, other_scaling, scaling) = self.builder, rows
        at, marginal, other_marginal, width = places
        with self.loop_over(width) as i:
            here = b.add(at, i)
            s, x = self.load(sums, here), self.load(marginal[0], b.add(marginal[1], i))
            y = self.load(other_marginal[0], b.add(other_marginal[1], i))
            q = self.load(other_sums, here)
            old = self.load(scaling, here) if stretch is not None or self.measured else None
            v = self.load(other_scaling, here) if plain or self.measured else None
            if plain:
                denominator = self.clamp(">", b.fadd(s, v), self.min_float)
                new = b.fmul(x, self.reciprocal(denominator))
            else:
                new = self._eliminated(s, q, x, y)
            if stretch is not None:
                ratio = b.fmul(new, self.approx_reciprocal(self.clamp(">", old, self.min_float)))
                ratio = self.clamp("<", self.clamp(">", ratio, MIN_RATIO), MAX_RATIO)
                factor = self.fma(stretch, b.fsub(ratio, self.full(1.0)), self.full(1.0))
                new = b.fmul(new, factor)
            self.store(new, scaling, here)
            if self.measured:
                off = self.fma(new, b.fadd(s, v), b.fneg(x))
                other_off = self.fma(v, b.fadd(q, new), b.fneg(y))
                both = b.fadd(self.call("fabs", off), self.call("fabs", other_off))
                moved = self.call("fabs", b.fsub(new, old))
                b.store(
                    b.fadd(b.load(error, typ=self.vector_type), self.fma(moved, s, both)), error
                )

    def begin(
        self,
        marginal: Any,
        other_marginal: Any,
        mean_entry: Any,
        written: Sequence[Any],
        at: Any,
        width: Any,
    ) -> None:
        """Write the first scaling and its sums."""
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
        level = self.sqrt(self.clamp(">", square, self.min_float))
        with self.loop_over(width) as i:
            x = self.load(marginal[0], b.add(marginal[1], i))
            y = self.load(other_marginal[0], b.add(other_marginal[1], i))
            self.store(self._eliminated(level, level, x, y), written[0], b.add(at, i))
            self.store(level, written[1], b.add(at, i))

    def finish(
        self,
        rows: Sequence[Any],
        at: Any,
        a: Any,
        other_marginal: Any,
        epsilon: Any,
        labels: Any,
        width: Any,
        f_row: Any,
        g_row: Any,
    ) -> Any:
        """Write the potentials and return their value."""
        b = self.builder
        s, q, u, v, padding, log_diagonal = rows
        scale = b.fneg(self.splat(epsilon))
        sum_f = cgutils.alloca_once(b, self.vector_type)
        value = cgutils.alloca_once(b, self.vector_type)
        b.store(self.full(0.0), sum_f)
        b.store(self.full(0.0), value)
        with self.loop_over(width) as i:
            here = b.add(at, i)
            # The ones of the padding make log 1 = 0 of it.
            pad, vs = self.load(padding, i), self.load(v, here)
            f = b.fmul(scale, self.log(b.fadd(b.fadd(self.load(s, here), vs), pad)))
            y = self.load(other_marginal[0], b.add(other_marginal[1], i))
            empty = b.fadd(b.fadd(self.load(q, here), self.load(u, here)), pad)
            has_mass = b.fcmp_ordered(">", y, self.full(0.0))
            divisor = b.select(has_mass, vs, self.full(1.0))
            sums = b.select(has_mass, b.fmul(y, self.reciprocal(divisor)), empty)
            g = b.fmul(scale, b.fadd(self.log(sums), self.load(log_diagonal, i)))
            self.store(f, f_row[0], b.add(f_row[1], i))
            self.store(g, g_row[0], b.add(g_row[1], i))
            b.store(b.fadd(b.load(sum_f, typ=self.vector_type), f), sum_f)
            part = self.fma(y, g, b.load(value, typ=self.vector_type))
            b.store(self.fma(self.load(a[0], b.add(a[1], i)), f, part), value)
        count = b.sitofp(labels, self.scalar_type)
        mean = self.splat(b.fdiv(self.reduce_sum(b.load(sum_f, typ=self.vector_type)), count))
        with self.loop_over(width) as i:
            for (data, start), shift in ((f_row, b.fneg(mean)), (g_row, mean)):
                place = b.add(start, i)
                self.store(b.fadd(self.load(data, place), shift), data, place)
        return self.reduce_sum(b.load(value, typ=self.vector_type))

    def _eliminated(self, s: Any, r: Any, marginal: Any, other_marginal: Any) -> Any:
        """Return x where x (s + y) = marginal and y (r + x) = other marginal.

        It is the positive root of s x² − (marginal − other marginal − s r) x − marginal r, of whose
        two forms the one without cancellation is taken.
        """
        b = self.builder
        least = MIN_SUM[self.bits]
        s, r = self.clamp(">", s, least), self.clamp(">", r, least)
        product = b.fmul(s, r)
        lean = b.fsub(b.fsub(marginal, other_marginal), product)
        double = b.fadd(marginal, marginal)
        square = self.fma(lean, lean, b.fmul(b.fadd(double, double), product))
        root = self.sqrt(self.clamp(">", square, self.min_float))
        high = b.fadd(root, self.call("fabs", lean))
        positive = b.fcmp_ordered(">", lean, self.full(0.0))
        numerator = b.select(positive, high, b.fmul(double, r))
        denominator = b.select(positive, b.fadd(s, s), high)
        return b.fmul(numerator, self.reciprocal(denominator))
