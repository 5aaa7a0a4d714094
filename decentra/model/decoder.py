"""The reference decoder: attention and mixture-of-experts layers, named by Qwen3-MoE checkpoint
keys. No optimizer, no I/O.

Shapes: B batch, T tokens, V vocabulary, D hidden, H heads,
G key/value heads, C channels of one head, E experts.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import pi, sqrt

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from decentra.config import Manifest, ModelSpec, RopeScaling
from decentra.errors import ConfigError
from decentra.model.moe import Linear, MoE, RouterStats
from decentra.model.output import ForwardOutput, LossOutput, loss_of
from decentra.modular.layout import Layout, build_layout
from decentra.modular.parts import seeded

# standard deviation of a matrix inside a layer, over 1 / sqrt(its inputs); the best of those tried
# (tests/bench/LOG.md, 17 December 2026)
HIDDEN_SCALE = 0.5


class RMSNorm(nn.Module):
    """x / rms(x) * weight over the last dimension, in fp32 (arXiv 1910.07467, eq. 4); zero-centred:
    times 1 + weight.
    """

    def __init__(self, size: int, eps: float, is_zero_centered: bool) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.empty(size))
        self.eps, self.is_zero_centered = eps, is_zero_centered

    def forward(self, x: Tensor) -> Tensor:
        return F.rms_norm(
            x.float(),
            self.weight.shape,
            1.0 + self.weight if self.is_zero_centered else self.weight,
            self.eps,
        )


class Rope(nn.Module):
    """Rotary positions of one type of layer (arXiv 2104.09864), computed when they are needed: a
    table for a long context takes hundreds of megabytes.
    """

    def __init__(self, spec: ModelSpec, layer_type: str) -> None:
        super().__init__()
        theta, scaling = spec.rope_theta, spec.rope_scaling
        if layer_type == "sliding_attention" and spec.rope_local_base_freq is not None:
            theta, scaling = spec.rope_local_base_freq, None
        # on the CPU even under torch.device("meta"): arithmetic on meta tensors makes torch load
        # 800 modules first
        exponent_C2 = (
            torch.arange(0, spec.head_dim, 2, dtype=torch.float32, device="cpu") / spec.head_dim
        )
        tokens_per_radian_C2 = theta**exponent_C2
        if scaling is not None:
            tokens_per_radian_C2 = tokens_per_radian_C2 / _share_of_frequency(
                tokens_per_radian_C2, scaling
            )
        self.register_buffer("tokens_per_radian_C2", tokens_per_radian_C2, persistent=False)

    def forward(self, num_tokens: int) -> tuple[Tensor, Tensor]:
        """cos and sin [T, C/2] of each position."""
        scale_C2 = self.get_buffer("tokens_per_radian_C2")
        angle_TC2 = (
            torch.arange(num_tokens, dtype=torch.float32, device=scale_C2.device)[:, None]
            / scale_C2
        )
        return angle_TC2.cos(), angle_TC2.sin()


def rotate(x_BHTC: Tensor, rope: tuple[Tensor, Tensor]) -> Tensor:
    """Turn channel pairs (c, c + C/2) by the angles whose cos and sin are ``rope``, each [T, C/2]
    (arXiv 2104.09864, eq. 34).
    """
    cos_TC2, sin_TC2 = rope
    first, second = x_BHTC.chunk(2, dim=-1)
    return torch.cat([first * cos_TC2 - second * sin_TC2, second * cos_TC2 + first * sin_TC2], -1)


def _share_of_frequency(tokens_per_radian_C2: Tensor, scaling: RopeScaling) -> Tensor | float:
    """The factor for each frequency."""
    if scaling.rope_type == "linear":
        return 1.0 / scaling.factor
    turns_C2 = scaling.original_max_position_embeddings / (2 * pi * tokens_per_radian_C2)
    kept_C2 = (
        (turns_C2 - scaling.low_freq_factor) / (scaling.high_freq_factor - scaling.low_freq_factor)
    ).clamp(0.0, 1.0)
    return kept_C2 + (1.0 - kept_C2) / scaling.factor


class Attention(nn.Module):
    """Causal grouped-query attention: RMSNorm on queries and keys as ``spec.qk_norm`` says, then
    rotary positions.
    """

    def __init__(self, spec: ModelSpec, layer: int) -> None:
        super().__init__()
        self.q_proj = Linear(spec.hidden_size, spec.num_heads * spec.head_dim, spec.qkv_bias)
        self.k_proj = Linear(spec.hidden_size, spec.num_kv_heads * spec.head_dim, spec.qkv_bias)
        self.v_proj = Linear(spec.hidden_size, spec.num_kv_heads * spec.head_dim, spec.qkv_bias)
        self.o_proj = Linear(spec.num_heads * spec.head_dim, spec.hidden_size)
        if spec.qk_norm != "none":
            is_each = spec.qk_norm == "head"
            self.q_norm = _norm(spec, spec.head_dim * (1 if is_each else spec.num_heads))
            self.k_norm = _norm(spec, spec.head_dim * (1 if is_each else spec.num_kv_heads))
        self.norm = spec.qk_norm
        self.window = (
            spec.sliding_window if spec.layer_type(layer) == "sliding_attention" else None
        ) or spec.max_seq_len
        # None: of head_dim
        self.scale = (
            None if spec.query_pre_attn_scalar is None else spec.query_pre_attn_scalar**-0.5
        )
        self.num_heads, self.num_kv_heads, self.head_dim = (
            spec.num_heads,
            spec.num_kv_heads,
            spec.head_dim,
        )

    def forward(self, x_BTD: Tensor, rope: tuple[Tensor, Tensor] | None) -> Tensor:
        """``rope``: cos and sin of the tokens' positions; None: they have none."""
        q_BTHC, k_BTGC = self._queries_and_keys(x_BTD)
        q_BHTC, k_BGTC = q_BTHC.transpose(1, 2), k_BTGC.transpose(1, 2)
        if rope is not None:
            q_BHTC, k_BGTC = rotate(q_BHTC, rope), rotate(k_BGTC, rope)
        v_BGTC = self.v_proj(x_BTD).unflatten(-1, (-1, self.head_dim)).transpose(1, 2)
        num_tokens, mask_TT = x_BTD.shape[1], None
        if num_tokens > self.window:
            mask_TT = (
                torch.ones(num_tokens, num_tokens, dtype=torch.bool, device=x_BTD.device)
                .tril()
                .triu(1 - self.window)
            )
        y_BHTC = F.scaled_dot_product_attention(
            q_BHTC.to(v_BGTC.dtype),
            k_BGTC.to(v_BGTC.dtype),
            v_BGTC,
            attn_mask=mask_TT,
            is_causal=mask_TT is None,
            scale=self.scale,
            enable_gqa=self.num_heads != self.num_kv_heads,
        )
        out_BTD: Tensor = self.o_proj(y_BHTC.transpose(1, 2).flatten(2))
        return out_BTD

    def _queries_and_keys(self, x_BTD: Tensor) -> tuple[Tensor, Tensor]:
        q, k, each = self.q_proj(x_BTD), self.k_proj(x_BTD), (-1, self.head_dim)
        if self.norm == "all":
            return self.q_norm(q).unflatten(-1, each), self.k_norm(k).unflatten(-1, each)
        q_BTHC, k_BTGC = q.unflatten(-1, each), k.unflatten(-1, each)
        return (
            (self.q_norm(q_BTHC), self.k_norm(k_BTGC)) if self.norm == "head" else (q_BTHC, k_BTGC)
        )


def _norm(spec: ModelSpec, size: int) -> RMSNorm:
    return RMSNorm(size, spec.rms_norm_eps, spec.zero_centered_norm)


class Layer(nn.Module):
    """x + attention(norm(x)), then x + experts(norm(x)); with ``spec.sandwich_norm`` their outputs
    are normalised as well.
    """

    def __init__(self, spec: ModelSpec, layer: int) -> None:
        super().__init__()
        self.input_layernorm = _norm(spec, spec.hidden_size)
        self.self_attn = Attention(spec, layer)
        self.post_attention_layernorm = _norm(spec, spec.hidden_size)
        self.mlp = MoE(spec)
        self.post_self_attn_layernorm = (
            _norm(spec, spec.hidden_size) if spec.sandwich_norm else nn.Identity()
        )
        self.post_mlp_layernorm = (
            _norm(spec, spec.hidden_size) if spec.sandwich_norm else nn.Identity()
        )

    def forward(
        self, x_BTD: Tensor, rope: tuple[Tensor, Tensor] | None
    ) -> tuple[Tensor, RouterStats]:
        x_BTD = x_BTD + self.post_self_attn_layernorm(
            self.self_attn(self.input_layernorm(x_BTD), rope)
        )
        y_TD, stats = self.mlp(self.post_attention_layernorm(x_BTD).flatten(0, 1))
        return x_BTD + self.post_mlp_layernorm(y_TD).view(x_BTD.shape), stats


class _Body(nn.Module):
    """Holds everything below the output head, so that names start with ``model.`` as in the
    checkpoint format.
    """

    def __init__(self, spec: ModelSpec) -> None:
        super().__init__()
        self.embed_tokens = Linear(spec.hidden_size, spec.vocab_size)
        self.layers = nn.ModuleList(Layer(spec, layer) for layer in range(spec.num_layers))
        self.norm = _norm(spec, spec.hidden_size)


class Decoder(nn.Module):
    """The decoder of ``spec``. Parameters are uninitialised; see ``build_model``."""

    def __init__(self, spec: ModelSpec) -> None:
        super().__init__()
        self.spec = spec
        self.model = _Body(spec)
        self.lm_head = (
            None if spec.tie_word_embeddings else Linear(spec.hidden_size, spec.vocab_size)
        )
        self.layer_types = [spec.layer_type(layer) for layer in range(spec.num_layers)]
        self.ropes = nn.ModuleDict(
            {
                kind: Rope(spec, kind)
                for kind in dict.fromkeys(self.layer_types)
                if kind != "no_rope"
            }
        )

    def forward(self, tokens_BT: Tensor) -> ForwardOutput:
        """Logits and router losses for int64 tokens. Raises ConfigError.

        While it trains, an elastic model also answers from an earlier layer, drawn at random (arXiv
        2404.16710).
        """
        if tokens_BT.shape[1] > self.spec.max_seq_len:
            raise ConfigError(
                f"the model reads at most {self.spec.max_seq_len} tokens (model.max_seq_len), got {tokens_BT.shape[1]}; give fewer"
            )
        is_early = self.training and self.spec.elastic and self.spec.num_layers > 1
        exit_layer = int(torch.randint(1, self.spec.num_layers, ())) if is_early else 0
        ropes = {layer_type: rope(tokens_BT.shape[1]) for layer_type, rope in self.ropes.items()}
        stats: list[RouterStats] = []
        x_BTD, early_BTV = self._embed(tokens_BT), None
        for number, (layer, layer_type) in enumerate(
            zip(self.model.layers, self.layer_types, strict=True)
        ):
            if exit_layer and number == exit_layer:
                early_BTV = self._head(x_BTD)
            x_BTD, layer_stats = layer(x_BTD, ropes.get(layer_type))
            stats.append(layer_stats)
        return ForwardOutput(self._head(x_BTD), *self._pooled(stats, tokens_BT.numel()), early_BTV)

    def _embed(self, tokens_BT: Tensor) -> Tensor:
        try:
            x_BTD = F.embedding(tokens_BT, self.model.embed_tokens.weight)
        except IndexError:
            raise ConfigError(
                f"the text has token {int(tokens_BT.max())}, the model has embeddings of {self.spec.vocab_size}; is its tokenizer another model's?"
            ) from None
        return x_BTD * sqrt(self.spec.hidden_size) if self.spec.scale_embeddings else x_BTD

    def _head(self, x_BTD: Tensor) -> Tensor:
        h_BTD = self.model.norm(x_BTD)
        return (
            F.linear(h_BTD, self.model.embed_tokens.weight)
            if self.lm_head is None
            else self.lm_head(h_BTD)
        )

    def loss(self, tokens_BT1: Tensor) -> LossOutput:
        """Training loss of int64 tokens [B, T + 1]; see ``output.loss_of``."""
        return loss_of(self, self.spec, tokens_BT1)

    def _pooled(self, stats: list[RouterStats], num_tokens: int) -> tuple[Tensor, Tensor, Tensor]:
        """(aux loss, z-loss, tokens per expert) over all layers.

        aux = P * sum_i f_i * p_i (arXiv 2101.03961, eq. 4-6), with f_i the share of tokens sent to
        expert i and p_i its mean probability, both pooled over layers; the f_i sum to K as in
        Qwen3-MoE, so a balanced router scores K.
        """
        mean_prob_E = torch.stack([s.mean_prob_E for s in stats]).mean(0)
        num_slots_E = torch.stack([s.num_slots_E for s in stats]).sum(0)
        share_E = num_slots_E.to(mean_prob_E.dtype) / (num_tokens * len(stats))
        aux_loss = self.spec.num_experts * (share_E * mean_prob_E).sum()
        z_loss = torch.stack([s.z_loss for s in stats]).mean()
        return aux_loss, z_loss, num_slots_E


def build_model(spec: ModelSpec, seed: int) -> Decoder:
    """A fresh decoder: normal(0, 1 / sqrt(inputs)) for head and routers, half of that inside the
    layers, and there projections into the residual stream divided by sqrt(2 * layers); the
    embedding grows with the width, sqrt(D) / 128, unless it also is the head; norms multiply with
    1, biases are 0.

    Each parameter is drawn from (seed, its name).
    """
    model = Decoder(spec)
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            if parameter.ndim == 1:
                parameter.fill_(0.0 if spec.zero_centered_norm or name.endswith(".bias") else 1.0)
            else:
                parameter.normal_(
                    0.0, _std(name, parameter.shape[1], spec), generator=seeded(seed, name)
                )
    return model


def model_of(state: Mapping[str, Tensor], spec: ModelSpec) -> Decoder:
    """The decoder with these weights, in evaluation mode."""
    model = Decoder(spec)
    model.load_state_dict({name: value.float() for name, value in state.items()})
    return model.eval()


def layout_for(manifest: Manifest) -> Layout:
    """The layout of the run's model, without allocating weights. Raises ConfigError where members
    bring their own model.
    """
    if manifest.model.layout is not None:
        raise ConfigError(
            f"members of run '{manifest.name}' bring their own model: load the weights in model.safetensors into yours"
        )
    with torch.device("meta"):
        model = Decoder(manifest.model)
    shapes = ((name, tuple(parameter.shape)) for name, parameter in model.named_parameters())
    return build_layout(shapes, groups=manifest.expert_groups())


def _std(name: str, num_inputs: int, spec: ModelSpec) -> float:
    if name.endswith("embed_tokens.weight") and not spec.tie_word_embeddings:
        return sqrt(num_inputs) / 128
    if name.endswith(("embed_tokens.weight", "lm_head.weight", "mlp.gate.weight")):
        return 1.0 / sqrt(num_inputs)
    is_residual = name.endswith(("o_proj.weight", "down_proj.weight"))
    return HIDDEN_SCALE / sqrt(num_inputs * (2 * spec.num_layers if is_residual else 1))
