"""Stops the clock that a chat template reads. No I/O.

Templates such as those of Llama 3.2 and GPT-OSS write today's date. With the real one, a row would
have other tokens after a restart, on another peer and in a later evaluation.
"""

import json
import string
from datetime import UTC, datetime
from functools import lru_cache

ROW_TIME = datetime(2026, 1, 1, 12, tzinfo=UTC)

# The other letters are no directives, except for %s, which would depend on the time zone.
_DIRECTIVES = [
    f"%{flag}{letter}"
    for letter in sorted(set(string.ascii_letters) - set("EJKLNOQioqsv"))
    for flag in ("", "-")
]
_MACRO = """\
{% macro strftime_now(format) %}
{% set texts = TEXTS %}
{% set state = namespace(directive=none) %}
{% for character in format %}
{% if state.directive is none and character != "%" %}{{ character }}
{%- elif state.directive is none %}{% set state.directive = "" %}
{% elif character == "-" %}{% set state.directive = "-" %}
{% else %}{{ texts.get(state.directive + character, "") }}{% set state.directive = none %}
{% endif %}
{% endfor %}
{% endmacro %}
"""


@lru_cache(maxsize=4)
def with_fixed_time(template: str) -> str:
    """Returns a template in which `strftime_now` formats `ROW_TIME`.

    transformers passes no functions to a template, so a macro shadows its own.
    """
    if "strftime_now" not in template:
        return template
    texts = {directive[1:]: ROW_TIME.strftime(directive) for directive in _DIRECTIVES}
    texts |= {"s": str(int(ROW_TIME.timestamp())), "%": "%"}
    return _MACRO.replace("TEXTS", json.dumps(texts)) + template
