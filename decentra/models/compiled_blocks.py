"""Compiles the decoder blocks of a transformers model for training.

All blocks of the same kind share one graph, so the compile time does not grow with the depth.
Everything that changes during a run stays outside that graph:

    activation checkpointing
      gather the experts' parameters
        compiled forward pass
      pass on the routing and the token counts

Evaluation and generation run uncompiled.
"""

from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from inspect import unwrap
from typing import Any

from torch import Tensor, nn
lazy from transformers import GradientCheckpointingLayer

from decentra.models.compiler import CompileError, Compiler, mark_dynamic
from decentra.models.hf import transformers_internals
from decentra.models.moe.experts import expert_layers
from decentra.models.moe.routers import RouterTap, find_routers


def compile_blocks(model: nn.Module, compiler: Compiler) -> None:
    """Makes the model's blocks train through `compiler`. Its parameters keep their names."""
    for module in model.modules():
        if isinstance(module, GradientCheckpointingLayer):
            module.forward = _CompiledForward(module, compiler)


class _CompiledForward:
    """Replaces the `forward` method of one block.

    `Module.compile` would also trace the checkpointing, inside which a graph cannot store the
    routing, and the hooks of FSDP2 and of early exits.
    """

    def __init__(self, block: Any, compiler: Compiler) -> None:
        self._block = block
        self._compiler = compiler
        # transformers wraps each block's `forward` in the checkpointing.
        self._forward: Callable[..., Any] = unwrap(type(block).forward)
        self._experts = list(expert_layers(block).values())
        self._taps = [RouterTap.attach(layer.router) for layer in find_routers(block)]

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        block = self._block
        if self._compiler.compiles(self._forward) and block.training and args:
            with suppress(CompileError):
                run = partial(self._run_compiled, **kwargs)
                return transformers_internals.call_with_checkpointing(block, run, *args)
        return type(block).forward(block, *args, **kwargs)

    def _run_compiled(self, hidden_BTD: Tensor, *args: Any, **kwargs: Any) -> Any:
        if not hidden_BTD.requires_grad:  # otherwise a LoRA model's first block needs another graph
            hidden_BTD = hidden_BTD.detach().requires_grad_()
        with ExitStack() as stack:
            for experts in self._experts:
                mark_dynamic(stack.enter_context(experts.hoisted(hidden_BTD)))
            for tap in self._taps:
                stack.callback(tap.flush)
            output = self._compiler.run_compiled(
                self._forward, self._block, hidden_BTD, *args, **kwargs
            )
        for experts in self._experts:
            experts.count_in_backward(output[0] if isinstance(output, tuple) else output)
        return output
