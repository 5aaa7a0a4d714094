"""``show``, ``status``, ``generate``, ``eval``: looking at a run, and at a model in a folder.
Changes nothing.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

from decentra.averaging.link import Link
from decentra.config import DataSpec, Manifest
from decentra.errors import ConfigError, Unreachable
from decentra.invite import Invite
from decentra.processes.running import StopRequest
from decentra.status.reading import fetch_status, watching

MAX_WINDOWS = 512  # read in each text, evenly spread


async def status_once(invite: Invite) -> dict[str, Any]:
    async with watching(invite) as client:
        return (await fetch_status(client))[1]


async def watch_status(
    invite: Invite, stop: StopRequest, period_s: float, *, with_modules: bool
) -> None:
    """Redraw the status until Ctrl-C or the end of the run; into a file, one after the other."""
    from rich.console import Console
    from rich.live import Live
    from rich.text import Text

    from decentra.status.terminal import render

    manifest, console = None, Console(markup=False)
    async with watching(invite) as client:
        with (
            Live(Text(""), console=console, auto_refresh=False, vertical_overflow="crop")
            if console.is_terminal
            else nullcontext() as live
        ):
            while not stop.event.is_set():
                is_over = False
                try:
                    manifest, snap = await fetch_status(client, manifest)
                    shown, is_over = render(snap, with_modules=with_modules), snap["is_over"]
                except Unreachable as error:
                    shown = Text(f"{error}; trying again", "yellow")
                console.print(shown) if live is None else live.update(shown, refresh=True)
                if is_over:
                    return
                with suppress(TimeoutError):
                    async with asyncio.timeout(period_s):
                        await stop.event.wait()


def describe_run(invite: Invite, manifest: Manifest, link: Link) -> dict[str, Any]:
    """For a look before joining: sizes in bytes, steps, and the data that leave the machine."""
    from decentra.delta.packet import max_packet_bytes
    from decentra.doctor.forecast import up_bytes_per_round
    from decentra.ids import is_trained
    from decentra.model.decoder import layout_for

    spec, packets = manifest.model, 0.0
    num_parameters = num_trained = None
    if spec.code == "decoder":
        layout = layout_for(manifest)
        num_parameters = layout.num_elements
        count = manifest.placement.experts_per_peer
        mine = [f for f in layout.fragments if is_trained(f.module, range(count))]
        num_trained = sum(f.num_elements for f in mine)
        packets = up_bytes_per_round(manifest, layout)
        everything = sum(max_packet_bytes(f, manifest.codec_name) for f in layout.fragments)
    else:
        everything = 0
    return {
        "ok": True,
        "run": manifest.run_id(),
        "name": manifest.name,
        "description": manifest.description,
        "licence": manifest.licence,
        "organiser": manifest.organiser or f"the holder of run key {invite.run_public.hex()[:16]}",
        "services": list(invite.services),
        "bootstrap": list(invite.bootstrap),
        "model": spec.model_dump(),
        "num_parameters": num_parameters,
        "num_parameters_trained": num_trained,
        "data": manifest.data.model_dump(mode="json", exclude={"held_out"}),
        "inner_steps": manifest.rounds.inner_steps,
        "codec": manifest.codec_name,
        "up_bytes_per_round": packets,
        "down_bytes_per_round": everything,
        "first_download_bytes": 4 * num_parameters if num_parameters else None,
        "admission": manifest.admission.mode,
        "fine_tunes": None if manifest.sft is None else manifest.hub or "a model that the host has",
        "stop": manifest.stop.model_dump(),
        "clock_offset_s": round(link.clock_offset_s, 2),
        "leaves_your_machine": "compressed weight differences, counts of steps and tokens, training loss, addresses and the peer's name; never text",
    }


async def show(invite: Invite) -> dict[str, Any]:
    async with watching(invite) as client:
        return describe_run(invite, *await client.describe())


def generate_text(
    folder: Path, prompt: str, num_tokens: int, temperature: float, top_k: int | None, seed: int
) -> str:
    """The answer of the model in a folder to ``prompt``, or its continuation. ``temperature`` 0:
    always the likeliest token. Raises ConfigError.
    """
    from decentra.hf.files import CONFIG, read_json
    from decentra.model.whole import MEMBERS
    from decentra.workshop.adapters import is_parts

    if is_parts(folder):
        return _answered(folder, prompt, num_tokens, temperature, top_k, seed)
    _check_model(folder)
    is_ours = (folder / CONFIG).is_file() and read_json(folder / CONFIG).get(
        "model_type"
    ) == "decentra"
    return (_continued if is_ours or any((folder / MEMBERS).glob("*.safetensors")) else _answered)(
        folder, prompt, num_tokens, temperature, top_k, seed
    )


def _check_model(folder: Path) -> None:
    """Raises ConfigError for no folder, IntegrityError for files that are not as decentra wrote
    them.
    """
    from decentra.hf.checkpoint import CARD, verify

    if not folder.is_dir():
        raise ConfigError(f"{folder}: no such folder; get a model with 'decentra pull'")
    if (folder / CARD).is_file():
        verify(folder)


def _continued(
    folder: Path, prompt: str, num_tokens: int, temperature: float, top_k: int | None, seed: int
) -> str:
    """With our decoder, for a model that no class of transformers computes."""
    from decentra.data.tokens import tensor_of
    from decentra.hf.checkpoint import open_checkpoint
    from decentra.model.decoder import model_of
    from decentra.model.generate import continued
    from decentra.model.whole import whole_in

    with open_checkpoint(folder) as opened:
        tokenizer, model = opened.tokenizer(), model_of(opened.state(), opened.spec)
    text_T = tensor_of(tokenizer.encode(prompt.encode(errors="replace")))
    if (whole := whole_in(folder, model, opened.manifest.data.seq_len)) is not None:
        whole.use(chosen := whole.choose(text_T))
        print(
            f"continues with the experts of {chosen}"
            if chosen
            else "continues with the common model",
            file=sys.stderr,
        )
    return tokenizer.decode(
        continued(
            model, text_T, num_tokens, temperature=temperature, top_k=top_k, seed=seed
        ).tolist()
    )


def _answered(
    folder: Path, prompt: str, num_tokens: int, temperature: float, top_k: int | None, seed: int
) -> str:
    """In the model's own chat template where it has one. Its weights get as many bits as fit into
    memory.
    """
    import transformers

    from decentra.training.run import load_tokenizer
    from decentra.workshop.adapters import Model, is_parts

    transformers.set_seed(seed)
    if is_parts(folder):
        opened = Model(folder, load_fitting)
        part = opened.part_for(prompt)
        print(f"answered by {part or 'the base model'}", file=sys.stderr)
        tokenizer: Any = opened.states.tokenizer
        model: Any = opened.using(part)
    else:
        tokenizer, model = load_tokenizer(folder), load_fitting(folder)
    if tokenizer.chat_template:
        asked = tokenizer.apply_chat_template(
            [{"role": "user", "content": prompt}],
            add_generation_prompt=True,
            return_tensors="pt",
            return_dict=True,
        )
    else:
        asked = tokenizer(prompt, return_tensors="pt")
    choice = (
        {"do_sample": True, "temperature": temperature, "top_k": top_k or 0}
        if temperature
        else {"do_sample": False}
    )
    said = model.generate(**asked.to(model.device), max_new_tokens=num_tokens, **choice)[
        0, asked["input_ids"].shape[1] :
    ]
    text = str(tokenizer.decode(said, skip_special_tokens=True))
    return f"\n{text}" if tokenizer.chat_template else text


def load_fitting(source: Path | str) -> Any:
    """A pretrained model, or an adapter on its own, in the precision that fits this machine. Raises
    ConfigError.
    """
    import transformers

    from decentra.doctor.machine import bits_that_fit
    from decentra.hf.files import read_json
    from decentra.hf.pretrained import config_of, load_model, num_parameters, precision

    file = Path(source) / "adapter_config.json"
    adapter = read_json(file) if file.is_file() else {}
    base = "@".join(
        part for part in (adapter.get("base_model_name_or_path"), adapter.get("revision")) if part
    )
    bits, _ = bits_that_fit(*num_parameters(config_of(base or source)))
    if not adapter:
        return load_model(source, **precision(bits))
    try:
        return transformers.AutoModelForCausalLM.from_pretrained(
            source, trust_remote_code=False, **precision(bits)
        )
    except (OSError, ValueError, KeyError) as error:
        raise ConfigError(
            f"{source}: transformers cannot load this model: {str(error).strip()[:500]}"
        ) from None


def evaluate_checkpoint(folder: Path, texts: Sequence[str] = ()) -> dict[str, Any]:
    """Loss on each text and their mean, nats per token and per byte (the same where bytes are the
    tokens).

    ``texts`` are embedded domains, of which the held-out parts are read, or files and folders;
    without them they are the run's embedded domains.
    """
    from decentra.data.domains import embedded_domains
    from decentra.data.tokens import tensor_of
    from decentra.errors import DataError
    from decentra.hf.checkpoint import open_checkpoint
    from decentra.model.decoder import model_of
    from decentra.model.evaluate import evaluate
    from decentra.model.whole import whole_in
    from decentra.workshop import adapters
    from decentra.workshop.texts import judged

    if adapters.is_parts(folder):
        named = judged(texts or embedded_domains(), DataSpec())
        return adapters.evaluate(
            folder,
            {name: text.data.decode(errors="replace") for name, text in named.items()},
            load_fitting,
        )
    _check_model(folder)
    with open_checkpoint(folder) as opened:
        data, tokenizer, model = (
            opened.manifest.data,
            opened.tokenizer(),
            model_of(opened.state(), opened.spec),
        )
    names = texts or [name for name in data.domains if name in embedded_domains()]
    if not names:
        raise DataError(
            f"run '{opened.manifest.name}' has no embedded domains; give a text with --text"
        )
    losses, per_byte, common = {}, {}, {}
    whole = whole_in(folder, model, data.seq_len)
    for name, text in judged(names, data).items():
        tokens = tokenizer.encode(text.data)
        if whole is None:
            losses[name] = evaluate(model, tokens, data.seq_len, max_windows=MAX_WINDOWS)
        else:
            losses[name], common[name] = whole.evaluate(tensor_of(tokens), MAX_WINDOWS)
        per_byte[name] = losses[name] * len(tokens) / len(text.data)
    return {
        "ok": True,
        "dir": str(folder),
        "loss": sum(losses.values()) / len(losses),
        "loss_per_domain": losses,
        **(
            {
                "loss_of_common": sum(common.values()) / len(common),
                "loss_of_common_per_domain": common,
            }
            if common
            else {}
        ),
        "nats_per_byte": sum(per_byte.values()) / len(per_byte),
        "nats_per_byte_per_domain": per_byte,
    }
