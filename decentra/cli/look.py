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

from decentra.auth.invite import Invite
from decentra.averaging.channel import PinnedChannel
from decentra.cli import privacy
from decentra.config import DataSpec, Manifest
from decentra.errors import ConfigError, Unreachable
from decentra.monitoring.reader import fetch_status, watching
from decentra.runtime.event_loop import StopRequest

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

    from decentra.monitoring.terminal import render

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


def describe_run(invite: Invite, manifest: Manifest, link: PinnedChannel) -> dict[str, Any]:
    """For a look before joining: sizes in bytes, steps, and the data that leave the machine."""
    from decentra.cli.needs import describe_model, describe_needs
    from decentra.doctor.forecast import needs

    size = manifest.model.size
    base = manifest.hub or "a model that the host has"
    share = manifest.experts_per_peer / manifest.model.num_experts
    return {
        "ok": True,
        "run": manifest.run_id(),
        "name": manifest.name,
        "description": manifest.description,
        "licence": manifest.licence,
        "organiser": manifest.organiser or f"the holder of run key {invite.run_public.hex()[:16]}",
        "services": list(invite.services),
        "bootstrap": list(invite.bootstrap),
        "recipe": manifest.kind.value,
        "model": manifest.model.model_dump(),
        "summary": describe_model(manifest),
        "num_parameters": size.logged_dense + size.logged_experts,
        "num_parameters_trained": size.logged_dense + round(share * size.logged_experts),
        "data": manifest.data.model_dump(mode="json", exclude={"held_out"}),
        "inner_steps": manifest.rounds.inner_steps,
        "codec": manifest.codec_name,
        **needs(manifest),
        "needs": describe_needs(manifest),
        "admission": manifest.admission.mode,
        "fine_tunes": base if manifest.kind.is_finetuning else None,
        "stop": manifest.stop.model_dump(),
        "clock_offset_s": round(link.clock_offset_s, 2),
        "leaves_your_machine": privacy.LEAVES_YOUR_MACHINE,
        "who_learns_what": privacy.who_learns_what(manifest.kind),
    }


async def show(invite: Invite) -> dict[str, Any]:
    async with watching(invite) as client:
        return describe_run(invite, *await client.describe())


def generate_text(
    folder: Path, prompt: str, num_tokens: int, temperature: float, top_k: int | None, seed: int
) -> str:
    """Returns a model's continuation of a prompt, or its answer if it has a chat template.

    Args:
        folder: A model, an adapter, or what `model add-expert` or `pull --ensemble` wrote.
        prompt: The text to continue, or the question.
        num_tokens: The most tokens to add.
        temperature: 0 always takes the likeliest token.
        top_k: Sample from this many of the likeliest tokens. None: from all.
        seed: For sampling.

    Raises:
        ConfigError: The folder holds no model that can read this prompt.
        IntegrityError: Its files are not as decentra wrote them.
    """
    import transformers

    from decentra.hf.tokenizer import load_tokenizer
    from decentra.models.ensemble import peer_files
    from decentra.models.generate import generate
    from decentra.tools.adapter_routing import Model, is_parts

    prompt = prompt.encode(errors="replace").decode()  # arguments may hold bytes that are no UTF-8
    if is_parts(folder):
        adapter_routing = Model(folder, load_fitting)
        part = adapter_routing.part_for(prompt)
        print(f"answered by {part or 'the base model'}", file=sys.stderr)
        tokenizer: Any = adapter_routing.states.tokenizer
        prompt_T = _encode_prompt(tokenizer, prompt)
        model: Any = adapter_routing.using(part)
    else:
        _check_model(folder)
        tokenizer = load_tokenizer(folder)
        prompt_T = _encode_prompt(tokenizer, prompt)
        model = _best_of_ensemble(folder, prompt_T) if peer_files(folder) else load_fitting(folder)

    transformers.set_seed(seed)
    new_N = generate(model, prompt_T, num_tokens, temperature=temperature, top_k=top_k)
    text = str(tokenizer.decode(new_N, skip_special_tokens=True))
    return f"\n{text}" if tokenizer.chat_template else text


def _check_model(folder: Path) -> None:
    """Raises ConfigError for no folder, IntegrityError for files that differ from their card."""
    from decentra.models.folder import CARD, verify

    if not folder.is_dir():
        raise ConfigError(f"{folder}: no such folder; get a model with 'decentra pull'")
    if (folder / CARD).is_file():
        verify(folder)


def _encode_prompt(tokenizer: Any, prompt: str) -> Any:
    """Returns the tokens, int64 [T], in the tokenizer's chat template if it has one."""
    from decentra.hf.tokenizer import try_template

    if tokenizer.chat_template:
        chat = [{"role": "user", "content": prompt}]
        try_template(tokenizer, [chat])
        try:
            encoded = tokenizer.apply_chat_template(
                chat,
                add_generation_prompt=True,
                return_tensors="pt",
                return_dict=True,
            )
        except Exception as error:  # a template is a program, and can fail in any way
            raise ConfigError(f"the model's chat template fails: {error!s:.500}") from None
    else:
        encoded = tokenizer(prompt, return_tensors="pt")
    prompt_T = encoded["input_ids"][0]
    if not len(prompt_T):
        raise ConfigError("the prompt gives no tokens; does the model's folder have its tokenizer?")
    return prompt_T


def _best_of_ensemble(folder: Path, prompt_T: Any) -> Any:
    """Returns the model from `pull --ensemble`, with the weights that predict the prompt best."""
    from decentra.models.ensemble import whole_in
    from decentra.models.folder import open_checkpoint
    from decentra.tools.evaluate import model_of

    with open_checkpoint(folder) as checkpoint:
        model = model_of(checkpoint.config, checkpoint)
    whole = whole_in(folder, model, checkpoint.manifest.data.seq_len)
    assert whole is not None
    peer = whole.choose(prompt_T)
    weights = f"the experts of {peer}" if peer else "the common model"
    print(f"continues with {weights}", file=sys.stderr)
    return whole.use(peer)


def load_fitting(source: Path | str) -> Any:
    """Returns a model, or an adapter on its base, in the precision that fits this machine."""
    from decentra.runs.loading import load_for_inference

    return load_for_inference(source)


def evaluate_checkpoint(folder: Path, texts: Sequence[str] = ()) -> dict[str, Any]:
    """Loss on each text and their mean, nats per token and per byte (the same where bytes are the
    tokens).

    ``texts`` are embedded domains, of which the held-out parts are read, or files and folders;
    without them they are the run's embedded domains.
    """
    from decentra.data.domains import embedded_domains
    from decentra.data.tokens import tensor_of
    from decentra.errors import DataError
    from decentra.models.ensemble import whole_in
    from decentra.models.evaluate import evaluate
    from decentra.models.folder import open_checkpoint
    from decentra.tools import adapter_routing
    from decentra.tools.evaluate import model_of
    from decentra.tools.texts import judged

    if adapter_routing.is_parts(folder):
        named = judged(texts or embedded_domains(), DataSpec())
        return adapter_routing.evaluate(
            folder,
            {name: text.data.decode(errors="replace") for name, text in named.items()},
            load_fitting,
        )
    _check_model(folder)
    with open_checkpoint(folder) as opened:
        data = opened.manifest.data
        tokenizer = opened.tokenizer()
        model = model_of(opened.config, opened)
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
