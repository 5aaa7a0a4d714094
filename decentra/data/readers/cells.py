"""Converts the value of a workbook's cell to text. No I/O."""

import re
from datetime import datetime, time
from decimal import ROUND_HALF_UP, Decimal, localcontext
from typing import Any

lazy from openpyxl.utils.escape import unescape

# Quoted text, colours, currencies, padding and escaped characters in a number format.
_DECORATION = re.compile(r'"[^"]*"|\[[^\]]*\]|[\\_*].|[\s$\u20ac\u00a3\u00a5()]')
_FIXED_POINT = re.compile(r"(?:#,##)?(0+)(?:\.(0+))?(%?)")  # Formats such as 000, 0.00 and 0%.


def cell_to_text(cell: Any) -> str:
    """Returns a cell as text. Dates are in ISO format, and errors such as #N/A are empty."""
    match cell.value:
        case _ if cell.value is None or cell.data_type == "e":
            return ""
        case bool(flag):
            return str(flag).upper()
        case int(number) | float(number):
            return _format_number(number, cell.number_format or "")
        case datetime() as moment if moment.time() == time():
            return str(moment.date())
    # Excel stores a carriage return as _x000D_.
    return str(unescape(str(cell.value))).replace("\r\n", "\n")


def _format_number(number: float, number_format: str) -> str:
    """Formats a number with the leading zeros, decimals and percent sign that Excel displays."""
    # Excel displays at most 15 digits of a float.
    value = Decimal(number if isinstance(number, int) else f"{number:.15g}")
    fixed_point_match = _FIXED_POINT.fullmatch(_DECORATION.sub("", number_format).partition(";")[0])
    if fixed_point_match is None:
        return f"{value:f}" if -10 < value.adjusted() < 20 else f"{value:g}"
    digits, decimals, percent = fixed_point_match.groups("")
    width = (value < 0) + len(digits) + (len(decimals) + 1 if decimals else 0)
    with localcontext(rounding=ROUND_HALF_UP):
        return f"{value * (100 if percent else 1):0{width}.{len(decimals)}f}{percent}"
