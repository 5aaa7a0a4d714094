"""Trains a small Qwen3-MoE with the loss and the inner optimizer of a peer, in C++.

On a model this small, PyTorch spends most of a step on overhead. `test_native.py` compares the two
steps. This one needs g++, and supports neither frozen experts nor padding. On a CPU with AVX-512
BF16, the operands of its matmuls are rounded to bf16, as they are on a GPU.

Shapes: N all parameters, S steps, B rows, T tokens, L layers, E experts, V vocabulary, D hidden.
"""

import ctypes
import hashlib
import subprocess
from collections.abc import Collection, Iterator, Mapping
from ctypes import c_float, c_void_p
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from torch import Tensor

from decentra.config.sections import InnerSpec
from decentra.deltas.fragments.layout import Fragment, Layout, Slot
from decentra.deltas.fragments.tensor_kinds import is_hidden_matrix
from decentra.ids import DENSE, FragmentId
from decentra.models import muon
from decentra.models.moe.experts import expert_layers
from decentra.models.moe.routers import balancing_weight
from decentra.models.optimizer import GATE_AND_UP, HEAD_MOMENT_FLOOR
from decentra.models.scratch import Z_LOSS_WEIGHT
from decentra.simulation.swarm import SimulatedModel, Weights
from decentra.train.schedule import Schedule
from tests.support.command_line import REPOSITORY

SOURCES = [Path(__file__).with_name(name) for name in ("step.cpp", "matmul.h")]
LIBRARIES = REPOSITORY / ".report" / "native"
FLAGS = "-std=c++20 -O3 -march=native -mprefer-vector-width=512 -ffast-math -fopenmp-simd -fPIC"


def compile_step(config: Any, length: int, *, uses_bf16: bool) -> ctypes.CDLL:
    """Returns the functions of `step.cpp` for a model's configuration, and rows of this length."""
    constants = {
        "USES_BF16": int(uses_bf16),
        "LENGTH": length,
        "HIDDEN": config.hidden_size,
        "NUM_LAYERS": config.num_hidden_layers,
        "NUM_HEADS": config.num_attention_heads,
        "NUM_KV_HEADS": config.num_key_value_heads,
        "HEAD_DIM": config.head_dim,
        "NUM_EXPERTS": config.num_experts,
        "TOP_K": config.num_experts_per_tok,
        "WIDTH": config.moe_intermediate_size,
        "PAD_TOKEN": config.pad_token_id,
        "NORM_EPSILON": config.rms_norm_eps,
        "ROPE_THETA": config.rope_parameters["rope_theta"],
        "BALANCING_WEIGHT": balancing_weight(config),
        "Z_LOSS_WEIGHT": Z_LOSS_WEIGHT,
        "MUON_COEFFICIENTS": ",".join(map(str, muon.MUON_COEFFICIENTS)),
        "NEWTON_SCHULZ_STEPS": muon.NEWTON_SCHULZ_STEPS,
        "HEAD_MOMENT_FLOOR": HEAD_MOMENT_FLOOR,
        "MIN_NORM": muon.MIN_NORM,
        "UPDATE_RMS": muon.UPDATE_RMS,
    }
    flags = [*FLAGS.split(), "-fsingle-precision-constant"]
    flags += [f"-D{name}={value}" for name, value in constants.items()]
    inputs = [flags, [source.read_text() for source in SOURCES], torch.cpu.get_capabilities()]
    path = LIBRARIES / f"{hashlib.sha256(repr(inputs).encode()).hexdigest()[:12]}.so"
    if not path.exists():
        LIBRARIES.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(dir=LIBRARIES) as folder:
            # Linking with -ffast-math would change the floating-point mode of the whole process.
            subprocess.run(["g++", *flags, "-c", SOURCES[0]], cwd=folder, check=True)
            subprocess.run(["g++", "-shared", "step.o", "-o", "step.so"], cwd=folder, check=True)
            Path(folder, "step.so").replace(path)
    library = ctypes.CDLL(str(path))
    library.backpropagate.restype = c_float
    return library


def parameter_names(config: Any) -> Iterator[str]:
    """Yields the model's parameters in the order of `Parameters` in `step.cpp`."""
    yield from ("model.embed_tokens.weight", "model.norm.weight", "lm_head.weight")
    attention = ("q_proj", "k_proj", "v_proj", "q_norm", "k_norm", "o_proj")
    modules = ["input_layernorm", *(f"self_attn.{name}" for name in attention)]
    modules += ["post_attention_layernorm", "mlp.gate"]
    for expert in range(config.num_experts):
        modules += [f"mlp.experts.{expert}.{name}_proj" for name in ("gate_up", "down")]
    for layer in range(config.num_hidden_layers):
        yield from (f"model.layers.{layer}.{module}.weight" for module in modules)


def _call(function: Any, *arguments: Tensor | float) -> Any:
    def convert(value: Tensor | float) -> Any:
        if isinstance(value, Tensor):
            return c_void_p(value.data_ptr())
        return c_float(value) if isinstance(value, float) else value

    return function(*map(convert, arguments))


def _table_of(slots: Collection[Slot]) -> Tensor:
    """Returns an array of `Parameter`s."""
    return torch.tensor(
        [(slot.offset, slot.size // slot.shape[-1], slot.shape[-1]) for slot in slots]
    )


class NativeModel(SimulatedModel):
    """A model whose weights are trained in one flat vector. Its module is only for evaluation.

    Attributes:
        whole: All parameters as one fragment, which describes `weights_N` and `gradient_N`.
        parameters: The `Parameters` of `step.cpp`.
        views: The part of `weights_N` that holds each of the run's fragments.
    """

    def __init__(self, module: Any, layout: Layout, length: int, *, uses_bf16: bool) -> None:
        super().__init__(module, layout)
        self.library = compile_step(module.config, length, uses_bf16=uses_bf16)
        slots = {}
        size = 0
        for fragment in layout.fragments:
            slots |= {s.name: replace(s, offset=size + s.offset) for s in fragment.slots}
            size += fragment.num_elements
        self.whole = Fragment(FragmentId("dense/0"), DENSE, tuple(slots.values()), size)
        self.weights_N = torch.zeros(size)
        self.gradient_N = torch.zeros(size)
        self.views = self.split(self.weights_N)
        self.parameters = _table_of([slots[name] for name in parameter_names(module.config)])
        layers = expert_layers(module).values()
        self._routed_LE = torch.stack([layer.num_tokens_E for layer in layers])
        for layer, routed_E in zip(layers, self._routed_LE, strict=True):
            layer.num_tokens_E = routed_E

    def split(self, values_N: Tensor) -> dict[FragmentId, Tensor]:
        """Returns a view of a flat vector for each of the run's fragments."""
        sizes = {fragment.id: fragment.num_elements for fragment in self.layout.fragments}
        return dict(zip(sizes, values_N.split(list(sizes.values())), strict=True))

    def load(self, weights: Weights, trained: Collection[FragmentId] | None = None) -> None:
        assert len(trained or weights) == len(self.views), "a peer must train all experts"
        for fragment, values in weights.items():
            self.views[fragment].copy_(values)

    def copy_to(self, weights: Weights) -> None:
        for fragment, values in weights.items():
            values.copy_(self.views[fragment])

    def load_module(self, weights: Weights) -> None:
        """Loads weights into the PyTorch module."""
        super().load(weights)

    def backpropagate(self, tokens_BT: Tensor) -> float:
        """Overwrites `gradient_N` with the gradient for uint8 tokens, and returns their loss."""
        assert tokens_BT.dtype == torch.uint8
        assert tokens_BT.is_contiguous()
        vectors = (self.weights_N, self.gradient_N, self.parameters)
        return _call(
            self.library.backpropagate, *vectors, tokens_BT, len(tokens_BT), self._routed_LE
        )


@dataclass(frozen=True)
class ExpertSettings:
    """Settings of Muon for the experts alone. The product has none; these are for the search.

    Attributes:
        lr_factor: Multiplies their learning rate.
        momentum: Their momentum, if it differs from that of the other matrices.
        interval_steps: They are updated once in this many steps, with the sum of the gradients.
    """

    lr_factor: float = 1.0
    momentum: float | None = None
    interval_steps: int = 1


class NativeTrainer:
    """One peer's rows and optimizer state. It trains the weights that the model holds.

    Args:
        model: The model, which all peers share.
        tokens_SBT: The rows of each step, uint8.
        arguments: The `SFTConfig` values of the optimizer and the schedule.
        inner: The run's settings of the schedule.
        experts: Changes to the experts' optimizer.
    """

    def __init__(
        self,
        model: NativeModel,
        tokens_SBT: Tensor,
        arguments: Mapping[str, Any],
        inner: InnerSpec,
        experts: ExpertSettings = ExpertSettings(),
    ) -> None:
        self._model = model
        self._tokens_SBT = tokens_SBT
        self._arguments = arguments
        self._schedule = Schedule(arguments, inner)
        self._experts = experts
        self._first_N, self._second_N, self._sum_N = torch.zeros(3, model.whole.num_elements)
        groups: dict[str, list[Slot]] = {"hidden": [], "experts": [], "tables": [], "vectors": []}
        for slot in model.whole.slots:
            if not is_hidden_matrix(slot.name, slot.shape):
                groups["tables" if len(slot.shape) == 2 else "vectors"].append(slot)
            elif slot.name.endswith(GATE_AND_UP):
                half = replace(slot, shape=(slot.shape[0] // 2, slot.shape[1]))
                groups["experts"] += [half, replace(half, offset=half.offset + half.size)]
            else:
                groups["experts" if ".experts." in slot.name else "hidden"].append(slot)
        self._groups = {name: _table_of(slots) for name, slots in groups.items()}

    def step(self, number: int) -> float:
        """Runs the step with this zero-based index, and returns its loss."""
        arguments, experts, gradient_N = self._arguments, self._experts, self._model.gradient_N
        library = self._model.library
        loss = self._model.backpropagate(self._tokens_SBT[number])
        _call(library.clip, gradient_N, len(gradient_N), float(arguments["max_grad_norm"]))
        factor = self._schedule.factor(number, number / len(self._tokens_SBT))
        lr = arguments["learning_rate"] * factor
        self._muon("hidden", gradient_N, lr, arguments["adam_beta1"])
        self._adamw("tables", number, lr, arguments["weight_decay"])
        self._adamw("vectors", number, lr, 0.0)
        vectors = (gradient_N, self._second_N, self._model.parameters)
        _call(library.raise_head_moments, *vectors, arguments["adam_beta2"])

        if experts.interval_steps > 1:
            if number % experts.interval_steps == 0:
                self._sum_N.zero_()
            gradient_N = self._sum_N.add_(gradient_N)
        if (number + 1) % experts.interval_steps == 0:
            momentum = arguments["adam_beta1"] if experts.momentum is None else experts.momentum
            self._muon("experts", gradient_N, lr * experts.lr_factor, momentum)
        return loss

    def _muon(self, group: str, gradient_N: Tensor, lr: float, momentum: float) -> None:
        table = self._groups[group]
        vectors = (self._model.weights_N, gradient_N, self._first_N)
        settings = map(float, (lr, momentum, self._arguments["weight_decay"]))
        _call(self._model.library.muon, *vectors, table, len(table), *settings)

    def _adamw(self, group: str, number: int, lr: float, weight_decay: float) -> None:
        table = self._groups[group]
        vectors = (self._model.weights_N, self._model.gradient_N, self._first_N, self._second_N)
        constants = [self._arguments[f"adam_{name}"] for name in ("beta1", "beta2", "epsilon")]
        settings = map(float, (lr, *constants, weight_decay))
        _call(self._model.library.adamw, *vectors, table, len(table), number + 1, *settings)
