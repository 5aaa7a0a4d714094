"""The versions of the libraries that build and train a model. It imports none of them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from importlib import metadata

from packaging.requirements import Requirement

from decentra.errors import DecentraError, VersionMismatch

# These decide the names and shapes of a model's tensors, and the tokens that it is trained on.
# A test keeps them equal to pyproject.toml. The metadata of an editable installation may be stale.
REQUIREMENTS = (
    Requirement("transformers>=5.27,<6"),
    Requirement("peft>=0.22,<1"),
    Requirement("trl>=1.20,<2"),
    Requirement("tokenizers>=0.23.3,<1"),
)


def installed_versions() -> dict[str, str]:
    """Returns the version of each library in `REQUIREMENTS` that is installed, by name."""
    versions = {}
    for requirement in REQUIREMENTS:
        with suppress(metadata.PackageNotFoundError):
            versions[requirement.name] = metadata.version(requirement.name)
    return versions


def check_supported() -> None:
    """Raises VersionMismatch if a library is outside of decentra's requirements.

    That happens when pip installs another package later, and replaces the library for it.
    """
    installed = installed_versions()
    for requirement in REQUIREMENTS:
        version = installed.get(requirement.name)
        if version is not None and not requirement.specifier.contains(version, prereleases=True):
            raise VersionMismatch(
                f"decentra needs {requirement}, and this machine has {requirement.name} {version}: "
                f"pip install '{requirement}'"
            )


def describe_differences(of_run: Mapping[str, str]) -> str:
    """Returns which libraries differ from those that a run was made with, or "" if none does."""
    installed = installed_versions()
    differing = [name for name in installed if of_run.get(name, installed[name]) != installed[name]]
    if not differing:
        return ""
    theirs = ", ".join(f"{name} {of_run[name]}" for name in differing)
    ours = ", ".join(f"{name} {installed[name]}" for name in differing)
    pins = " ".join(f"{name}=={of_run[name]}" for name in differing)
    return (
        f"the run was made with {theirs}, and this machine has {ours} "
        f"(to match it: pip install {pins})"
    )


@contextmanager
def naming_differences(of_run: Mapping[str, str]) -> Iterator[None]:
    """Adds `describe_differences` to the errors of a block that rebuilds a run's model."""
    try:
        yield
    except DecentraError as error:
        differences = describe_differences(of_run)
        if differences and differences not in str(error):
            error.args = (f"{error}. A possible cause: {differences}",)
        raise
