"""Derives the default settings of a pretraining run from its model, peers and links.

Memory decides how many experts a peer trains (`shares`), and the links decide the codecs and the
length of a round (`link_codecs`). The batch size, learning rate and budget follow from
those (`scaling`). This module performs no I/O.
"""

lazy from transformers import PreTrainedConfig

from decentra.config import Manifest, ModelSize, Settings, merge_settings, parse_config
from decentra.deltas.fragments.layout import Layout
from decentra.devices.forecast import round_s
from decentra.models.hf.architecture import count_positions
from decentra.models.optimizer import count_muon_flops
from decentra.runs.creating import defaults, scaling
from decentra.runs.creating.initial_checkpoint import (
    InitialWeights,
    add_layout,
    make_planning_manifest,
    with_fragment_ids,
)
from decentra.runs.creating.link_codecs import choose_codecs
from decentra.runs.creating.run_toml import parse_early_manifest
from decentra.runs.creating.shares import typical_share


def pretraining_defaults(
    config: PreTrainedConfig,
    weights: InitialWeights,
    size: ModelSize,
    placement: Settings,
    user_settings: Settings,
) -> Settings:
    """Returns the default settings.

    Args:
        config: The model's configuration.
        weights: The initial weights, of which only the shapes are read.
        size: The model size.
        placement: The default `placement` settings.
        user_settings: The organiser's settings, to which the defaults adapt.
    """
    early_manifest = parse_early_manifest(user_settings)
    settings: Settings = {
        "placement": placement,
        "inner": {"optimizer": "muon"},
        "codec": defaults.pretraining_codec(early_manifest),
    }
    if not early_manifest.is_sync:
        settings = {**settings, "outer": {"optimizer": defaults.PRETRAINING_OUTER_OPTIMIZER}}
    model = scaling.ModelScale(
        num_parameters=size.dense_parameters + size.expert_parameters,
        num_active_parameters=size.active_parameters,
        num_positions=count_positions(config),
        muon_flops=count_muon_flops(weights.shapes),
    )

    def draft(settings: Settings) -> tuple[Manifest, Layout]:
        manifest = parse_config(Manifest, merge_settings(settings, user_settings), "init")
        return add_layout(manifest, weights, size)[:2]

    def plan(settings: Settings) -> tuple[Manifest, Settings]:
        """Returns the manifest without the scaling laws, and the settings with them."""
        if not early_manifest.is_sync:
            codec = choose_codecs(with_fragment_ids(*draft(settings)), early_manifest.codec).codec
            codecs = codec.model_dump(
                include={"name", "updates", "min_trainers"}, exclude_defaults=True
            )
            settings = merge_settings(settings, {"codec": codecs})
        manifest = make_planning_manifest(*draft(settings))
        scaled = scaling.pretraining_settings(model, manifest, round_s(manifest))
        return manifest, merge_settings(settings, scaled)

    manifest, planned = plan(settings)
    if not manifest.placement.fills_memory:
        return planned
    sft = merge_settings(planned["sft"], manifest.sft or {})
    share = typical_share(manifest.model_copy(update={"sft": sft}))
    return plan(merge_settings(settings, {"placement": {"experts_per_peer": share}}))[1]
