"""Adapters of several owners on one pretrained model: a question goes to the owner whose questions
are like it, and all others to the model alone.

Questions are compared token by token, by what the model makes of them after two fifths of its
layers. A token that common questions have as well counts little. Each owner is compared with common
questions only and not with other owners, so one can be taken out exactly.

Shapes: N tokens of a question, M of an owner's questions, C of common ones, D hidden.
"""

from __future__ import annotations

import json
import re
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
from torch import Tensor

from decentra.data.files import path_of
from decentra.data.questions import COMMON
from decentra.data.rows import read_rows
from decentra.errors import ConfigError, IntegrityError
from decentra.hf import gate as file_gate
from decentra.hf.files import read_json, sha256_of
from decentra.hf.hub import adapter_folder, folder_of
from decentra.hf.pretrained import adapter_view, load_model
from decentra.hf.tokenizer import load_tokenizer
from decentra.models.folder import check_target

CARD, GATE, PARTS = "decentra-parts.json", "gate.safetensors", "parts"
CONFIG, WEIGHTS, README = "adapter_config.json", "adapter_model.safetensors", "README.md"
MAX_QUESTIONS, MAX_TOKENS = 200, 64  # of an owner, and of a question: the last ones
PIECE_CHARACTERS, MAX_PIECES = 1000, 32  # of a text that is evaluated
# from trials: tests/bench/LOG.md, 22 December 2026
DEPTH = 0.4  # share of the layers
LIKE = 5  # common tokens that one is compared with
ALMOST = 0.99  # of the common questions are left to the base model by each owner
_NAME = re.compile(r"[\w-]{1,64}")
Result = dict[str, Any]
Load = Callable[[str], Any]  # makes the base model, in a precision that fits
Questions = Sequence[Tensor]  # states [M, D] of each


class Gate:
    """``common_CD``: states of common questions, less their mean ``middle_D``."""

    def __init__(self, middle_D: Tensor, common_CD: Tensor) -> None:
        self.middle_D, self.common_CD = middle_D.float(), common_CD.float()
        self._scale = 2 * self.common_CD.square().sum(1).mean()

    def _alike(self, one_ND: Tensor, other_MD: Tensor) -> Tensor:
        """1 for equal states, about 0 for two that have nothing to do with each other, [N, M]."""
        return 1 - torch.cdist(one_ND, other_MD).square() / self._scale

    def likeness(
        self, states_ND: Tensor, questions: Questions, common_CD: Tensor | None = None
    ) -> float:
        """To the nearest of an owner's questions. ``common_CD``: others than the gate's."""
        weight_N = (
            1
            - self._alike(states_ND, self.common_CD if common_CD is None else common_CD)
            .topk(LIKE)
            .values.mean(1)
        ).clamp_min(0)
        return max(
            float(
                weight_N @ self._alike(states_ND, one_MD).amax(1) / weight_N.sum().clamp_min(1e-6)
            )
            for one_MD in questions
        )


def add(
    base: str, target: Path, given: Sequence[str], texts: Sequence[str], load: Load = load_model
) -> Result:
    """Make a model of a base and adapters, each ADAPTER or NAME=ADAPTER. ``texts``: NAME=FILE, what
    is asked of each. Raises ConfigError.
    """
    from peft import PeftModel

    check_target(target)
    adapters, questions = (
        dict(map(_named, given)),
        {name: path_of(path) for name, _, path in (text.partition("=") for text in texts)},
    )
    if len(adapters) < len(given):
        raise ConfigError("two adapters have one name: write --expert NAME=ADAPTER")
    if questions.keys() != adapters.keys():
        raise ConfigError(
            f"say what is asked of each: --text NAME=FILE, with questions or a description, for {', '.join(adapters)}"
        )
    folder, hub = folder_of(base, with_weights=True)
    if (folder / CONFIG).is_file():
        raise ConfigError(
            f"{base} is an adapter itself; 'decentra pull --merge' writes a whole model"
        )
    card: Result = {"base": hub or str(folder.resolve()), "parts": {}}
    states = States(card["base"], load)
    common = [states(question) for question in COMMON]
    middle_D = torch.cat(common).mean(0)
    common = [one_ND - middle_D for one_ND in common]
    gate, tensors, adapted = (
        Gate(middle_D, torch.cat(common)),
        {"middle": middle_D, "common": torch.cat(common).half()},
        None,
    )
    with _written(target) as made:
        for name, source in adapters.items():
            config = read_json(source / CONFIG) if (source / CONFIG).is_file() else {}
            if (
                config.get("peft_type") != "LORA"
                or config.get("bias") != "none"
                or not (source / WEIGHTS).is_file()
            ):
                raise ConfigError(
                    f"{source} is no LoRA adapter of PEFT with weights in safetensors and bias='none'"
                )
            own = [states(question) - middle_D for question in _questions(questions[name])]
            num_before, scores = 0, []
            for one_ND in common:
                others_CD = torch.cat(
                    [gate.common_CD[:num_before], gate.common_CD[num_before + len(one_ND) :]]
                )
                scores.append(gate.likeness(one_ND, own, others_CD))
                num_before += len(one_ND)
            tensors |= {f"{name}/{number}": one_MD.half() for number, one_MD in enumerate(own)}
            (place := made / PARTS / name).mkdir(parents=True)
            (place / CONFIG).write_bytes(file_gate.read(source, CONFIG))
            for file in (WEIGHTS, README):
                if (source / file).is_file():
                    shutil.copyfile(source / file, place / file)
            card["parts"][name] = {
                "licence": _licence(source),
                "sha256": sha256_of(source / WEIGHTS),
                "threshold": float(torch.tensor(scores).quantile(ALMOST)),
            }
        for name, source in adapters.items():  # the last thing: layers of the model change
            try:
                with adapter_view(source, states.model.config) as view:
                    if adapted is None:
                        adapted = PeftModel.from_pretrained(states.model, view, name)
                    else:
                        adapted.load_adapter(view, name)
            except (RuntimeError, ValueError) as error:
                raise ConfigError(
                    f"{source} is an adapter of another model than {base}: {str(error)[:200]}"
                ) from None
        safetensors.torch.save_file(tensors, made / GATE)
        (made / CARD).write_text(json.dumps(card, indent=1, sort_keys=True))
    return inspect(target)


def is_parts(folder: Path) -> bool:
    return (folder / CARD).is_file()


def inspect(folder: Path) -> Result:
    """The owners of its parts, and their licences."""
    card = _card(folder)
    return {
        "ok": True,
        "dir": str(folder),
        "base": card["base"],
        "parts": {name: one["licence"] for name, one in card["parts"].items()},
    }


def forget(folder: Path, target: Path, owner: str) -> Result:
    """The same model as if this owner had never been in it, to the byte."""
    check_target(target)
    card = _card(folder)
    if owner not in card["parts"]:
        raise ConfigError(
            f"no part of {owner!r} is in {folder}; it has those of {', '.join(card['parts'])}"
        )
    del card["parts"][owner]
    with _written(target) as made:
        for name in card["parts"]:
            shutil.copytree(folder / PARTS / name, made / PARTS / name)
        tensors = safetensors.torch.load_file(folder / GATE)
        safetensors.torch.save_file(
            {
                key: one
                for key, one in tensors.items()
                if key.partition("/")[0] != owner or "/" not in key
            },
            made / GATE,
        )
        (made / CARD).write_text(json.dumps(card, indent=1, sort_keys=True))
    return inspect(target) | {"forgotten": owner}


def routed(folder: Path, question: str, load: Load = load_model) -> Result:
    """Returns the owner that answers, and the question's margin over each owner's threshold."""
    found = Model(folder, load).route(question)
    return {
        "ok": True,
        "part": next((name for name, above in found.items() if above > 0), "the base model"),
        "above_threshold": found,
    }


def evaluate(folder: Path, texts: Mapping[str, str], load: Load = load_model) -> Result:
    """Nats per token of texts, each read in pieces, with the adapter that each piece chooses, and
    with the base model alone.
    """
    model, losses = Model(folder, load), dict[str, Tensor]()
    for name, text in texts.items():
        sums = torch.zeros(3)
        for start in range(0, min(len(text), MAX_PIECES * PIECE_CHARACTERS), PIECE_CHARACTERS):
            piece = text[start : start + PIECE_CHARACTERS]
            if (num := len(model.states.tokens(piece)) - 1) > 0:
                sums += num * torch.tensor(
                    [model.loss(piece, model.part_for(piece)), model.loss(piece, ""), 1.0]
                )
        losses[name] = sums[:2] / sums[2]
    mean, base = torch.stack(list(losses.values())).mean(0).tolist()
    return {
        "ok": True,
        "dir": str(folder),
        "loss": mean,
        "loss_of_base": base,
        "loss_per_domain": {name: float(one[0]) for name, one in losses.items()},
    }


class States:
    """A base model's states of a question, [N, D] without the first token, whose state is the
    same for all texts and very large.
    """

    def __init__(self, base: str, load: Load) -> None:
        self.tokenizer = load_tokenizer(folder_of(base, with_weights=False)[0])
        self.model = load(base).eval()

    def tokens(self, text: str) -> list[int]:
        found: list[int] = self.tokenizer(text, add_special_tokens=False)["input_ids"]
        return found

    @torch.no_grad()
    def __call__(self, question: str) -> Tensor:
        tokens_1N = torch.tensor([self.tokens(question)[-MAX_TOKENS:]], device=self.model.device)
        states = self.model(tokens_1N, output_hidden_states=True).hidden_states
        found: Tensor = states[round(DEPTH * (len(states) - 1))][0, 1:].float().cpu()
        return found


class Model:
    """A folder that ``add`` made, ready to answer."""

    def __init__(self, folder: Path, load: Load = load_model) -> None:
        self._folder, self._card, tensors = (
            folder,
            _card(folder),
            safetensors.torch.load_file(folder / GATE),
        )
        self.states, self._gate = (
            States(self._card["base"], load),
            Gate(tensors["middle"], tensors["common"]),
        )
        self._own = {
            name: [one.float() for key, one in tensors.items() if key.startswith(f"{name}/")]
            for name in self._card["parts"]
        }
        self._adapted: Any = None  # with all adapters that were used so far

    def route(self, question: str) -> dict[str, float]:
        """How much more than common questions this one is like each owner's, best first."""
        if len(self.states.tokens(question)) < 2:
            return {}
        self.using("")
        states_ND = self.states(question) - self._gate.middle_D
        found = {
            name: self._gate.likeness(states_ND, own) - self._card["parts"][name]["threshold"]
            for name, own in self._own.items()
        }
        return dict(sorted(found.items(), key=lambda pair: -pair[1]))

    def part_for(self, question: str) -> str:
        """The owner whose adapter answers; empty: the base model alone."""
        name, above = next(iter(self.route(question).items()), ("", 0.0))
        return name if above > 0 else ""

    @torch.no_grad()
    def loss(self, text: str, name: str) -> float:
        tokens_1N = torch.tensor([self.states.tokens(text)], device=self.states.model.device)
        return float(self.using(name)(input_ids=tokens_1N, labels=tokens_1N).loss)

    def using(self, name: str) -> Any:
        """The model with this owner's adapter; empty: without any."""
        from peft import PeftModel

        if not name:
            if self._adapted is not None:
                self._adapted.base_model.disable_adapter_layers()
            return self.states.model
        path = self._folder / PARTS / name
        if self._adapted is None or name not in self._adapted.peft_config:
            if sha256_of(path / WEIGHTS) != self._card["parts"][name]["sha256"]:
                raise IntegrityError(
                    f"{path} is not the adapter that {CARD} names; it was changed or damaged"
                )
            with adapter_view(path, self.states.model.config) as view:
                if self._adapted is None:
                    self._adapted = PeftModel.from_pretrained(self.states.model, view, name)
                else:
                    self._adapted.load_adapter(view, name)
        self._adapted.base_model.enable_adapter_layers()
        self._adapted.set_adapter(name)
        return self._adapted


@contextmanager
def _written(target: Path) -> Iterator[Path]:
    """A folder that gets its name once it is whole."""
    target.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=f".{target.name}.", dir=target.parent) as scratch:
        (made := Path(scratch) / "made").mkdir()
        yield made
        if target.exists():
            target.rmdir()  # it is empty
        made.rename(target)


def _card(folder: Path) -> Result:
    """Raises ConfigError, IntegrityError."""
    if not is_parts(folder):
        raise ConfigError(
            f"{folder} is no model of several parts; 'decentra model add-expert' makes one"
        )
    card = read_json(folder / CARD)
    if not isinstance(card.get("parts"), dict) or not all(map(_NAME.fullmatch, card["parts"])):
        raise IntegrityError(f"{folder / CARD} is damaged, or names files outside of its folder")
    return card


def _named(given: str) -> tuple[str, Path]:
    """An owner's name, by default that of the folder, and where the adapter is on this machine.
    Raises ConfigError.
    """
    name, is_named, place = ("", "", given) if path_of(given).exists() else given.partition("=")
    if is_named and not _NAME.fullmatch(name):
        raise ConfigError(f"--expert {given}: a name has letters, digits, '-' and '_' only")
    place = place or given
    folder = adapter_folder(place)
    return name if is_named else re.sub(r"[^\w-]+", "-", Path(place).resolve().name)[:64], folder


def _questions(path: Path) -> list[str]:
    """Questions in the rows or lines of a file. Raises ConfigError, DataError."""
    found, rows = list[str](), read_rows([path])
    for row in rows.select(range(min(len(rows), MAX_QUESTIONS))):
        asked = row.get("messages") or row.get("prompt") or row["text"]
        found += (
            asked.splitlines()
            if isinstance(asked, str)
            else [one["content"] for one in asked if one["role"] == "user"][:1]
        )
    if not (found := [question for question in found if len(question.split()) > 1][:MAX_QUESTIONS]):
        raise ConfigError(f"{path} has no question of two words or more")
    return found


def _licence(source: Path) -> str:
    text = (
        (source / README).read_text("utf-8-sig", errors="replace")
        if (source / README).is_file()
        else ""
    )
    found = re.search(r"^license:\s*(\S+)", text, re.MULTILINE)
    return found[1] if found else "not said"
