"""The protocol version. A host and its peers must use the same version."""

from __future__ import annotations

PROTOCOL_VERSION = 56


def describe_version_mismatch(theirs: int, owner: str) -> str:
    """Describes a protocol mismatch to the user, with the command that resolves it.

    Args:
        theirs: The protocol version of the other side.
        owner: The operator of the other side, such as "the organiser".
    """
    versions = f"protocol {theirs}, this installation uses {PROTOCOL_VERSION}"
    if theirs > PROTOCOL_VERSION:
        remedy = "run 'pip install' with the organiser's decentra-*.whl"
        return f"a newer decentra ({versions}): {remedy}"
    remedy = f"{owner} has to run 'pip install' with a newer decentra-*.whl"
    return f"an older decentra ({versions}): {remedy}"
