"""A port of Go's `math.Pow`, for the `**` operator.

It uses repeated squaring, as Go does, because Python's own power can round differently.
"""

from __future__ import annotations

import math


def float_power(base: float, exponent: float) -> float:
    """Splits the exponent into a whole part and a fraction, and multiplies the two powers.

    As in Go, the exponent is split at the nearest whole number. For example,
    `x ** 2.25` is `x ** 2 * x ** 0.25`, but `x ** 2.75` is `x ** 3 * x ** -0.25`.
    """
    special = _special_power(base, exponent)
    if special is not None:
        return special
    magnitude = abs(exponent)
    fraction, whole = math.modf(magnitude)
    if fraction and base < 0:
        return math.nan
    if whole >= 2.0**63:
        # With an exponent this large, the result is zero or infinity, except for a base of -1.
        if base == -1:
            return 1.0
        return 0.0 if (abs(base) < 1) == (exponent > 0) else math.inf
    if fraction > 0.5:
        whole += 1.0
        fraction -= 1.0
    fractional_power = math.exp(fraction * math.log(base)) if fraction else 1.0
    mantissa, scale = _integer_power(base, int(whole), fractional_power)
    if exponent < 0:
        mantissa, scale = 1.0 / mantissa, -scale
    try:
        return math.ldexp(mantissa, scale)
    except OverflowError:
        return math.copysign(math.inf, mantissa)


def _special_power(base: float, exponent: float) -> float | None:
    """Returns the result for special cases, such as NaN, infinities and square roots; otherwise
    None."""
    if exponent == 0 or base == 1:
        return 1.0
    if exponent == 1:
        return base
    if math.isnan(base) or math.isnan(exponent):
        return math.nan
    if base == 0 or math.isinf(base) or math.isinf(exponent):
        return _power_of_zero_or_infinity(base, exponent)
    if exponent == 0.5 or exponent == -0.5:
        if base < 0:
            return math.nan
        return math.sqrt(base) if exponent > 0 else 1.0 / math.sqrt(base)
    return None


def _power_of_zero_or_infinity(base: float, exponent: float) -> float:
    """Returns the power if the base is zero, or either operand is infinite."""
    if base == 0 and exponent < 0:
        is_odd_integer = math.isfinite(exponent) and abs(exponent) < 2.0**53 and exponent % 2 == 1
        return math.copysign(math.inf, base) if is_odd_integer else math.inf
    if base == -1:
        return 1.0
    return math.pow(base, exponent)


def _integer_power(base: float, exponent: int, mantissa: float) -> tuple[float, int]:
    """Multiplies `mantissa` by `base ** exponent`. Returns a new `(mantissa, scale)` that stands
    for `mantissa * 2 ** scale`. Keeping the power of two separate avoids intermediate overflow."""
    scale = 0
    # `factor * 2 ** factor_scale` starts as `base`, and is squared once for each bit of `exponent`.
    factor, factor_scale = math.frexp(base)
    while exponent:
        if abs(factor_scale) > 4096:
            # The result is out of range, so `float_power` turns it into zero or infinity.
            return mantissa, scale + factor_scale
        if exponent & 1:
            mantissa *= factor
            scale += factor_scale
        factor *= factor
        factor_scale <<= 1
        # Renormalize `factor`, so that its magnitude stays between 0.5 and 1.
        if abs(factor) < 0.5:
            factor += factor
            factor_scale -= 1
        exponent >>= 1
    return mantissa, scale
