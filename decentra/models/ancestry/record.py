"""The ancestry of a model: the model, its parents, their parents, and who trained each of them.

A record contains all ancestors, so it stays complete when their folders are moved or deleted. It is
published with the model, so it has no local paths. It is not signed, and a record that comes from
other people is parsed with limits. This module performs no I/O.
"""

import json
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated, Literal

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, TypeAdapter, ValidationError

from decentra.config import is_pinned_hub_name
from decentra.errors import ConfigError, IntegrityError, VersionMismatch
from decentra.hub.files import parse_json
from decentra.ids import Digest, RunId, compute_digest
from decentra.protocol import names

RECORD_FORMAT = 1
MAX_VERSIONS = 1000
MAX_CONTRIBUTORS = 10_000  # for each version
MAX_RECORD_BYTES = 8 << 20

# The command that made a version. "run" is `decentra pull`, and the last three are not commands:
# "base" is a full model with no trace of decentra, "edit" has weights that differ from those in its
# record, and "unknown" is any other model without a record.
Origin = Literal["run", "train", "merge", "upcycle", "slice", "base", "edit", "unknown"]


def _check_printable(text: str) -> str:
    if not text.isprintable():
        raise ValueError("expected printable text")
    return text


def _check_peer_name(name: str) -> str:
    if name != names.clean(name):
        raise ValueError("expected a peer's name")
    return name


def _check_hub_name(name: str) -> str:
    if not is_pinned_hub_name(name):
        raise ValueError("expected owner/name@commit")
    return name


_Title = Annotated[str, Field(max_length=256), AfterValidator(_check_printable)]
_PeerName = Annotated[str, AfterValidator(_check_peer_name)]
_HubName = Annotated[_Title, AfterValidator(_check_hub_name)]
_Count = Annotated[int, Field(ge=0, lt=1 << 63)]
_Names = Annotated[tuple[_PeerName, ...], Field(max_length=MAX_CONTRIBUTORS)]


class Version(BaseModel):
    """One model in an ancestry. Keys that a later release adds are ignored.

    Attributes:
        origin: How the model was made.
        name: The name on the model's card. It is empty for a local model without a card.
        hub: The model's `owner/name@commit`, if it was read from the Hub.
        digest: The digest of the weight files. See `folders.hash_weights`.
        num_bytes: The size of the weight files.
        is_adapter: Whether the model is an adapter.
        max_length: The `max_length` of its training, if one was set.
        run: The run that trained the model.
        round: The round of that run.
        trains_full_weights: Whether that run trained full weights instead of an adapter.
        has_custom_loops: Whether the peers of that run used their own training loops.
        has_public_data: Whether that run had a public dataset.
        is_pretraining: Whether that run was a pretraining run.
        contributors: The peers whose training is in this version, not counting its ancestors.
        revoked: The contributors, also of its ancestors, that the run's organiser had revoked.
        is_unattributed: Whether the only contributor is the name of a folder, because
            `decentra train` was not given a name.
        private_contributors: Further contributors, as the results of `hash_contributor`.
        reset: The contributors whose experts `pull --without` has reset.
        joined_after: For each contributor that joined later, the last round without it, if the host
            has kept that round.
        is_complete: Whether all contributors and all parents are listed.
        parents: The positions of the parents in the ancestry.
    """

    model_config = ConfigDict(frozen=True)

    origin: Origin
    name: _Title = ""
    hub: _HubName | None = None
    digest: Digest | None = None
    num_bytes: _Count = 0
    is_adapter: bool = False
    max_length: _Count | None = None
    run: RunId | None = None
    round: _Count | None = None
    trains_full_weights: bool = False
    has_custom_loops: bool = False
    has_public_data: bool = False
    is_pretraining: bool = False
    contributors: _Names = ()
    revoked: _Names = ()
    is_unattributed: bool = False
    private_contributors: Annotated[tuple[Digest, ...], Field(max_length=MAX_CONTRIBUTORS)] = ()
    reset: _Names = ()
    joined_after: Annotated[dict[_PeerName, _Count], Field(max_length=MAX_CONTRIBUTORS)] = {}
    is_complete: bool = False
    parents: Annotated[tuple[_Count, ...], Field(max_length=MAX_VERSIONS)] = ()

    @property
    def is_from_pretraining(self) -> bool:
        """Whether a run pretrained this version. Earlier releases only show it by its parents."""
        is_from_scratch = self.trains_full_weights and self.is_complete and not self.parents
        return self.is_pretraining or is_from_scratch

    def has_contributor(self, name: str) -> bool:
        """Returns whether a peer of this name trained this version, whatever the name's case."""
        is_listed = names.canonical(name) in map(names.canonical, self.contributors)
        return is_listed or hash_contributor(name, self.digest) in self.private_contributors

    def may_have_private_contributor(self, name: str) -> bool:
        """Returns whether an earlier release has concealed this name, or one that looks like it."""
        concealed = compute_digest(f"{self.digest}:{names.unmarked_skeleton(name)}".encode())
        return concealed in self.private_contributors

    def is_same_model(self, other: Version) -> bool:
        """Returns whether two versions have the same weights, or the same commit on the Hub."""
        has_same_weights = bool(self.digest) and self.digest == other.digest
        return has_same_weights or (self.hub is not None and self.hub == other.hub)


def hash_contributor(name: str, weights: Digest | None) -> Digest:
    """Returns a digest with which a contributor's name can be looked up, but not listed."""
    return compute_digest(f"{weights}:{names.canonical(name)}".encode())


_VERSIONS: TypeAdapter[tuple[Version, ...]] = TypeAdapter(
    Annotated[tuple[Version, ...], Field(min_length=1, max_length=MAX_VERSIONS)]
)


@dataclass(frozen=True)
class Ancestry:
    """A list of versions in which parents come before their children.

    In a model's ancestry, the last version is the model itself. The ancestry that a run stores ends
    with the models that the run started from.
    """

    versions: tuple[Version, ...] = ()

    @staticmethod
    def parse(data: bytes, source: str) -> Ancestry:
        """Parses an untrusted record.

        Args:
            data: The result of `to_bytes`.
            source: The file's name, for error messages.

        Raises:
            IntegrityError: The record is malformed, or exceeds a limit.
            VersionMismatch: A later release wrote the record.
        """
        if len(data) > MAX_RECORD_BYTES:
            raise IntegrityError(f"{source}: expected {MAX_RECORD_BYTES} bytes at most")
        values = parse_json(data, source)
        if type(values.get("format")) is int and values["format"] > RECORD_FORMAT:
            raise VersionMismatch(f"{source} was written by a newer release; upgrade decentra")
        try:
            versions = _VERSIONS.validate_python(values.get("versions"))
        except ValidationError as error:
            first = error.errors()[0]
            key = ".".join(map(str, ["versions", *first["loc"]]))
            raise IntegrityError(f"{source}: {key!r:.80}: {first['msg']:.200}") from None
        for position, version in enumerate(versions):
            if any(parent >= position for parent in version.parents):
                raise IntegrityError(f"{source}: version {position} descends from a later version")
        return Ancestry(versions)

    def to_bytes(self) -> bytes:
        """Returns the record as JSON."""
        versions = [
            version.model_dump(mode="json", exclude_defaults=True) for version in self.versions
        ]
        record = {"format": RECORD_FORMAT, "versions": versions}
        return json.dumps(record, indent=1, ensure_ascii=False).encode()

    @property
    def newest(self) -> Version:
        """The model that this ancestry belongs to."""
        return self.versions[-1]

    @property
    def is_complete(self) -> bool:
        """Whether the model has a record, and that lists all ancestors and contributors."""
        return self.newest.origin != "base" and all(
            version.is_complete for version in self.versions
        )

    def includes(self, model: Version) -> bool:
        """Returns whether a model is one of the versions."""
        return any(map(model.is_same_model, self.versions))

    def leaves(self, positions: Iterable[int]) -> list[int]:
        """Returns those of the positions whose version is not a parent of one of the others."""
        selected = set(positions)
        return sorted(
            selected.difference(*(self.versions[version].parents for version in selected))
        )

    def with_child(self, child: Version) -> Ancestry:
        """Returns the ancestry of a model that descends from all of these versions."""
        parents = tuple(self.leaves(range(len(self.versions))))
        return Ancestry((*self.versions, child.model_copy(update={"parents": parents})))

    def with_newest(self, **changes: object) -> Ancestry:
        """Returns a copy in which these attributes of the last version are changed."""
        return Ancestry((*self.versions[:-1], self.newest.model_copy(update=changes)))

    def for_version(self, position: int) -> Ancestry:
        """Returns the ancestry of one of the versions."""
        requested = {position}
        for index in range(position, -1, -1):
            if index in requested:
                requested.update(self.versions[index].parents)
        index_map = {old: new for new, old in enumerate(sorted(requested))}
        return Ancestry(tuple(_renumber(self.versions[old], index_map) for old in index_map))

    def check_capacity(self) -> None:
        """Raises ConfigError if the record of a child could exceed the limits of `parse`."""
        num_bytes = len(self.to_bytes())
        if len(self.versions) >= MAX_VERSIONS or num_bytes > MAX_RECORD_BYTES // 4:
            raise ConfigError(
                f"the model would have {len(self.versions)} ancestors in {num_bytes} bytes; "
                f"expected fewer than {MAX_VERSIONS} in {MAX_RECORD_BYTES // 4} bytes. To continue "
                "with an unknown ancestry, delete the record from a copy of its parent's folder"
            )


def combine(ancestries: Iterable[Ancestry]) -> Ancestry:
    """Returns the versions of several ancestries, with each common ancestor listed once."""
    versions: list[Version] = []
    positions: dict[str, int] = {}
    for ancestry in ancestries:
        index_map: dict[int, int] = {}
        for old_index, original in enumerate(ancestry.versions):
            version = _renumber(original, index_map)
            # A model on the Hub and its local copy are one version. Records that disagree about the
            # same weights are both kept, so that neither can hide the other's contributors.
            key = version.model_dump_json(exclude={"hub"} if version.digest else None)
            index_map[old_index] = positions.setdefault(key, len(versions))
            if index_map[old_index] == len(versions):
                versions.append(version)
    return Ancestry(tuple(versions))


def _renumber(version: Version, index_map: dict[int, int]) -> Version:
    parents = tuple(sorted({index_map[parent] for parent in version.parents}))
    return version.model_copy(update={"parents": parents})
