"""The configuration classes for a run and for a peer.

`Manifest` holds the settings that all peers of a run share, and its digest is the run id.
`PeerConfig` holds the local settings of one machine. The two configurations are kept separate,
and this package does not read environment variables.

`resolve.resolve` turns a manifest of any format in `formats` into `rules.Rules`. The core imports
only those, and never this module.
"""

from decentra.config.columns import ColumnMap
from decentra.config.dataset import DatasetFile, DatasetSpec, is_pinned_hub_name
from decentra.config.manifest import ADAPTER, Manifest, RunKind
from decentra.config.parse import (
    Settings,
    load_toml,
    manifest_from_bytes,
    merge_settings,
    parse_config,
    parse_settings,
    read_toml,
)
from decentra.config.peer import PeerConfig
from decentra.config.sections import (
    AdmissionSpec,
    CodecName,
    CodecSpec,
    ModelSize,
    ModelSpec,
    OuterSpec,
    PlacementSpec,
    RoundSpec,
    StopSpec,
    bytes_per_s,
)

__all__ = [
    "ADAPTER",
    "AdmissionSpec",
    "CodecName",
    "CodecSpec",
    "ColumnMap",
    "DatasetFile",
    "DatasetSpec",
    "Manifest",
    "ModelSize",
    "ModelSpec",
    "OuterSpec",
    "PeerConfig",
    "PlacementSpec",
    "RoundSpec",
    "RunKind",
    "Settings",
    "StopSpec",
    "bytes_per_s",
    "is_pinned_hub_name",
    "load_toml",
    "manifest_from_bytes",
    "merge_settings",
    "parse_config",
    "parse_settings",
    "read_toml",
]
