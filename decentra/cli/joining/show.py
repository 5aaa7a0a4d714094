"""`decentra show`: describes a run, so that a user can decide whether to join it.

For a model, the command prints the ancestry instead. See `show_model`.

The description is based on the manifest and on the budget, learning rate and dataset of the current
stage. For runs with custom training loops, it also lists the model's tensors by role: shared
tensors are synchronised between peers, frozen tensors are not trained, and personal tensors are
trained but stay on each peer.
"""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

import typer

from decentra.cli.app import (
    ColumnsOpt,
    JsonOpt,
    SftOpt,
    app,
    configure_logging,
    loading_libraries,
    organiser_folder,
    parse_columns,
    parse_invite_argument,
    parse_sft_arguments,
)
from decentra.cli.joining import privacy
from decentra.cli.joining.join import TrustTokenizerOpt
from decentra.cli.joining.show_rows import show_rows
from decentra.cli.output import format_join_command, print_json, print_table
from decentra.errors import ConfigError, Unreachable
lazy from decentra.cli.requirements import (
    describe_model,
    describe_requirements,
    plan_estimates,
)
lazy from decentra.config import Manifest, RunKind
lazy from decentra.config.resolve import resolve
lazy from decentra.data.files import describe_missing_path, is_hub_name
lazy from decentra.deltas.fragments.layout import Layout
lazy from decentra.deltas.fragments.unshared import describe_names, to_patterns
lazy from decentra.devices.forecast import forecast_resources
lazy from decentra.ids import BUFFER_MODULES
lazy from decentra.protocol.auth.credentials import get_token
lazy from decentra.protocol.auth.invite import Invite, is_invite
lazy from decentra.protocol.log import TrustLevel
lazy from decentra.protocol.modes import new_run_state
lazy from decentra.protocol.run_state import RunState
lazy from decentra.runs.descriptions import base_model_name
lazy from decentra.runs.reading.host_log import read_run_state
lazy from decentra.runs.reading.reader import open_reader
lazy from decentra.runs.removal import describe_withdrawal, withdrawal_report
lazy from decentra.runs.run_dir import INVITE_FILE, MANIFEST_FILE, RunDir
lazy from decentra.runtime.event_loop import run_once

ROLES = ("shared", "frozen", "personal")
MODEL_FILES = ("*.safetensors", "config.json", "adapter_config.json", "decentra-*.json")
NORM_STATISTICS = (".running_mean", ".running_var")

RowsOpt = Annotated[
    list[str] | None,
    typer.Option(
        "--data", help="preview this data as a fine-tuning run would train on it; repeatable"
    ),
]


@app.command()
def show(
    invite_source: Annotated[
        str,
        typer.Argument(
            help="an invite, a file containing it or the run directory; or a model's folder or "
            "Hub ID",
            metavar="INVITE",
        ),
    ],
    data: RowsOpt = None,
    columns: ColumnsOpt = None,
    sft: SftOpt = None,
    trust_tokenizer: TrustTokenizerOpt = False,
    without: Annotated[
        list[str] | None,
        typer.Option(
            help="for a model: list the versions that contain this contributor, and the commands "
            "that retrain without it; repeatable",
            metavar="NAME",
        ),
    ] = None,
    as_json: JsonOpt = False,
) -> None:
    """Describe a run before you join it, or the ancestry of a model.

    For a run, this shows its model, data, licence, sizes and organiser, and what others can learn
    about your data. With --data, it shows one of your rows as the model sees it, and counts the
    rows that would be skipped or truncated. Your rows stay on this machine.

    For a model, this shows the run, round, contributors and parents of each of its versions.
    """
    configure_logging()
    if _is_model(invite_source):
        if data or columns or sft or trust_tokenizer:
            raise ConfigError(
                f"the data preview needs a run, but {invite_source} is not an invite file or a run "
                "directory; pass one, or remove the options of the preview"
            )
        with loading_libraries():
            from decentra.cli.joining.show_model import show_model
        show_model(invite_source, without or (), as_json=as_json)
        return
    if without:
        raise ConfigError(
            "--without needs a model's folder or Hub ID; get a run's model with 'decentra pull'"
        )
    if data:
        arguments = parse_sft_arguments(sft)
        show_rows(
            invite_source,
            data,
            parse_columns(columns),
            arguments,
            trust_tokenizer=trust_tokenizer,
            as_json=as_json,
        )
        return
    if columns or sft or trust_tokenizer:
        raise ConfigError(
            "--columns, --sft and --trust-tokenizer only affect the data preview; add --data FILE"
        )

    invite, manifest, state, clock_offset_s = _read_run(invite_source)
    tensors = _read_tensors(invite_source, invite, manifest) if _has_custom_loops(manifest) else {}
    manifest = _current_settings(manifest, state)
    if as_json:
        print_json(_to_json(invite, manifest, state, clock_offset_s) | {"tensors": tensors or None})
    else:
        _print_description(invite, manifest, state, tensors)
        print(f"\n{_describe_joining(invite_source, invite, manifest)}")


def _is_model(source: str) -> bool:
    """Returns whether the argument is a model's folder, a library or a name on the Hub."""
    path = os.path.expanduser(source)
    if os.path.isdir(path):
        has_model = any(any(Path(path).glob(pattern)) for pattern in MODEL_FILES)
        return has_model and not Path(path, MANIFEST_FILE).exists()
    is_local = os.path.lexists(path) or describe_missing_path(source)
    return is_hub_name(source.partition("@")[0]) and not (is_local or is_invite(source))


def _read_run(source: str) -> tuple[Invite, Manifest, RunState, float]:
    """Returns the run's invite, its manifest and stages, and the host's clock offset in seconds.

    They are fetched from the host, unless `source` is a run directory whose host is not running.
    """
    root = organiser_folder(source)
    if root is None or (RunDir(root).host / INVITE_FILE).exists():
        invite = parse_invite_argument(source)
        try:
            return invite, *run_once(lambda: _fetch_stages(invite))
        except Unreachable:
            if root is None:
                raise
    run = RunDir(root)
    manifest = run.manifest()
    return Invite(manifest.run_id(), run.run_key().public), manifest, read_run_state(run), 0.0


async def _fetch_stages(invite: Invite) -> tuple[Manifest, RunState, float]:
    """Returns the manifest, a state with the stages, and the host's clock minus the local one."""
    async with open_reader(invite, needs_weights=False) as reader:
        manifest, channel = await reader.client.describe()
        rules = resolve(manifest)
        state = (await reader.status()).state if rules.stages.can_change else new_run_state(rules)
        return manifest, state, channel.clock_offset_s


def _current_settings(manifest: Manifest, state: RunState) -> Manifest:
    """Returns the manifest with the budget, learning rate and dataset of the current stage."""
    if not state.staged:
        return manifest
    spec = state.stage.spec
    stop = spec.stop.model_copy(update={"peers": manifest.stop.peers})
    sft = {**(manifest.sft or {}), "learning_rate": spec.peak_lr}
    return manifest.model_copy(update={"stop": stop, "sft": sft, "dataset": state.dataset})


def _describe_stage(state: RunState) -> dict[str, str]:
    if not state.staged:
        return {}
    stage = state.stage
    start = f"{stage.spec.number}, after round {stage.start.num_rounds}"
    return {"stage": f"{start}: {stage.describe()}"}


def _read_tensors(source: str, invite: Invite, manifest: Manifest) -> dict[str, list[str]]:
    """Returns the names of the model's tensors, grouped into shared, frozen and personal."""
    root = organiser_folder(source)
    if root is None:
        layout = run_once(lambda: _fetch_layout(invite))
    else:
        layout = RunDir(root).layout(manifest)
    parts = [part for part in layout.fragments if part.module in BUFFER_MODULES]
    buffers = {slot.name for part in parts for slot in part.slots}
    return {
        "shared": sorted(layout.shapes),
        "shared_buffers": sorted(name for name in buffers if not name.endswith(NORM_STATISTICS)),
        "frozen": sorted(layout.unshared.frozen),
        "personal": sorted(layout.unshared.personal),
    }


async def _fetch_layout(invite: Invite) -> Layout:
    async with open_reader(invite) as reader:
        return await reader.layout()


def _describe_tensors(tensors: Mapping[str, list[str]]) -> dict[str, str]:
    """Returns table rows that describe the tensors of each role.

    Shared buffers are listed in full, because a buffer may contain a peer's data.
    """
    all_names = [name for role in ROLES for name in tensors.get(role, ())]
    rows = {}
    for role in filter(tensors.get, ROLES):
        names = tensors[role]
        rows[f"{role} tensors"] = f"{len(names)}: {describe_names(names, all_names)}"
    if tensors.get("shared_buffers"):
        rows["shared buffers"] = (
            f"{', '.join(to_patterns(tensors['shared_buffers'], all_names))}. They leave your "
            "machine if training changes them, unless you list them in Swarm(..., personal=...)"
        )
    return rows


def _to_json(
    invite: Invite, manifest: Manifest, state: RunState, clock_offset_s: float
) -> dict[str, Any]:
    size = manifest.model.size
    expert_fraction = manifest.experts_per_peer / manifest.model.num_experts
    return {
        "ok": True,
        "run": invite.run_id,
        "name": manifest.name,
        "description": manifest.description,
        "licence": manifest.licence,
        "organiser": _describe_organiser(invite, manifest),
        "services": list(invite.services),
        "bootstrap": list(invite.bootstrap),
        "kind": manifest.kind.value,
        "mode": manifest.mode,
        "model": manifest.model.model_dump(),
        "summary": describe_model(manifest),
        "num_parameters": size.trainable_dense + size.trainable_experts,
        "num_parameters_trained": size.trainable_dense
        + round(expert_fraction * size.trainable_experts),
        "sft": manifest.sft,
        "dataset": None if manifest.dataset is None else manifest.dataset.model_dump(mode="json"),
        "inner_steps": None if manifest.is_sync else manifest.rounds.inner_steps,
        "codec": manifest.codec_name,
        "experts_codec": manifest.codec.experts or manifest.codec_name,
        **forecast_resources(manifest),
        **plan_estimates(manifest),
        "needs": describe_requirements(manifest),
        "admission": manifest.admission.mode,
        "fine_tunes": base_model_name(manifest) if manifest.model.is_pretrained else None,
        "stage": state.stage.spec.number,
        "stop": manifest.stop.model_dump(),
        "withdrawal": withdrawal_report(manifest),
        "clock_offset_s": round(clock_offset_s, 2),
        "leaves_your_machine": privacy.SHARED_DATA,
        "who_learns_what": privacy.describe_disclosures(
            has_custom_loops=_has_custom_loops(manifest)
        ),
    }


def _print_description(
    invite: Invite, manifest: Manifest, state: RunState, tensors: Mapping[str, list[str]]
) -> None:
    print_table(
        {
            "run": f"{manifest.name}  {invite.run_id[:12]}",
            "description": manifest.description or "-",
            "run by": _describe_organiser(invite, manifest),
            "licence": manifest.licence,
            "model": describe_model(manifest),
            **_describe_tensors(tensors),
            **_describe_stage(state),
            "data": _describe_data(manifest),
            **describe_requirements(manifest),
            "leaves your machine": privacy.SHARED_DATA,
            **privacy.describe_disclosures(has_custom_loops=_has_custom_loops(manifest)),
            "withdrawal": describe_withdrawal(manifest),
        }
    )


def _describe_joining(source: str, invite: Invite, manifest: Manifest) -> str:
    """Returns how to join. People forward the summary, so only the organiser's has an invite."""
    if not invite.services:
        return "'decentra host' starts the run, and prints its invites"
    argument = source.strip()
    introduction = "join with:"
    if organiser_folder(source) is not None:
        argument = invite.for_others().encode()
        level = get_token(invite).rights.level if invite.token else TrustLevel.GUEST
        introduction = f"join as a {level} with:"
    elif is_invite(source):
        argument = "INVITE"
        introduction = "save the invite to a file, and pass its path as INVITE:"
    command = format_join_command(argument, has_custom_loops=_has_custom_loops(manifest))
    return f"{introduction}\n\n{command}"


def _has_custom_loops(manifest: Manifest) -> bool:
    return manifest.kind is RunKind.CUSTOM


def _describe_organiser(invite: Invite, manifest: Manifest) -> str:
    return manifest.organiser or f"the holder of run key {invite.run_public.hex()[:16]}"


def _describe_data(manifest: Manifest) -> str:
    if manifest.dataset is not None:
        alternative = "; peers may use their own data instead" if manifest.accepts_own_data else ""
        return manifest.dataset.describe() + alternative
    return "each peer's own data"
