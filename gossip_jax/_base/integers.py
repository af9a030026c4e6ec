"""Integer arithmetic that Python lacks."""


def divide_rounding_up(dividend: int, divisor: int) -> int:
    """Returns the ceiling of a quotient. Unlike `math.ceil`, it is exact for integers of any size."""
    return -(-dividend // divisor)
