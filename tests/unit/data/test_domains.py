"""The embedded domains have the requested size, and the same bytes in every process."""

from __future__ import annotations

import subprocess
import sys
import time

import pytest

from decentra.config import DataSpec
from decentra.data.domains import (
    embedded_domain_names,
    find_differing_domains,
    held_out_digests,
    read_embedded_domain,
)
from decentra.errors import DataError
from decentra.ids import Digest, digest_of

SPEC = DataSpec()


@pytest.mark.parametrize("name", SPEC.domains)
def test_each_default_domain_is_text_of_the_requested_size(name: str) -> None:
    domain = read_embedded_domain(name, SPEC)
    assert len(domain.train) == SPEC.bytes_per_domain - SPEC.held_out_bytes
    assert len(domain.held_out) == SPEC.held_out_bytes
    assert b"\0" not in domain.train + domain.held_out
    assert domain.train.decode(errors="replace").count("\ufffd") < 50
    assert domain.held_out[:2000] not in domain.train


def test_domains_differ_and_look_like_their_names() -> None:
    texts = {name: read_embedded_domain(name, SPEC).train for name in embedded_domain_names()}
    assert len(set(texts.values())) == len(SPEC.domains) == 4
    assert texts["code"].count(b"def ") > 300
    assert texts["headers"].count(b"#include") > 300
    assert texts["math"].count(b"sympy") > 100
    assert texts["prose"].count(b"The ") > 200


def test_a_smaller_domain_is_a_prefix_of_a_larger_one() -> None:
    small = read_embedded_domain("code", DataSpec(bytes_per_domain=50_000, held_out_bytes=1024))
    assert read_embedded_domain("code", SPEC).train.startswith(small.train + small.held_out)


def test_another_process_reads_the_same_bytes() -> None:
    script = (
        "from decentra.config import DataSpec\n"
        "from decentra.data.domains import held_out_digests\n"
        "print(held_out_digests(DataSpec()))"
    )
    output = subprocess.check_output([sys.executable, "-c", script], text=True, timeout=60)
    assert output.strip() == str(held_out_digests(SPEC))


def test_a_domain_is_read_quickly() -> None:
    start_s = time.process_time()
    read_embedded_domain("headers", DataSpec(held_out_bytes=2000))  # not yet cached
    assert time.process_time() - start_s < 5.0


def test_digests_cover_only_embedded_domains_and_reveal_differences() -> None:
    digests = held_out_digests(DataSpec(domains=("code", "our-recipes")))
    assert digests == {"code": digest_of(read_embedded_domain("code", SPEC).held_out)}
    assert find_differing_domains(DataSpec(held_out=digests)) == ()
    with_wrong_math = digests | {"math": Digest("0" * 64)}
    assert find_differing_domains(DataSpec(held_out=with_wrong_math)) == ("math",)


@pytest.mark.parametrize(
    ("name", "spec", "message"),
    [
        ("poetry", SPEC, "known: code, prose"),
        ("prose", DataSpec(bytes_per_domain=50_000_000), "asks for 50000000"),
        ("prose", DataSpec(bytes_per_domain=4096, held_out_bytes=4096), "nothing"),
    ],
)
def test_a_domain_that_cannot_be_read_is_refused(name: str, spec: DataSpec, message: str) -> None:
    with pytest.raises(DataError, match=message):
        read_embedded_domain(name, spec)
