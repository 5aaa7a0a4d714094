"""Runs the functions of a training step through `torch.compile`, or uncompiled if that fails."""

from collections.abc import Callable, Iterable
from contextlib import nullcontext, suppress
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from decentra.errors import PlanFailed
from decentra.runtime import activity, job
from decentra.runtime.devices import is_out_of_memory

# The graphs per function. Each kind of layer in a model has its own, and so does a batch of one.
MAX_GRAPHS = 32


class Compiler:
    """Compiles each function as a single graph, for inputs of any batch size and length.

    A function that fails to compile runs uncompiled. The first such failure prints a notice.

    Args:
        backend: The backend of `torch.compile`, or None to compile nothing.
        mode: The mode of `torch.compile`.

    Attributes:
        failed: The functions that could not be compiled.
        is_required: Whether a failure raises `PlanFailed` instead, because the uncompiled
            functions would not fit in memory.
    """

    def __init__(self, backend: str | None = "inductor", mode: str | None = None) -> None:
        self._backend = backend
        self._mode = mode
        self._compiled: dict[Callable[..., Any], Callable[..., Any]] = {}
        self.failed: set[Callable[..., Any]] = set()
        self.is_required = False

    def compiles(self, function: Callable[..., Any]) -> bool:
        """Returns whether `run` would compile `function`. Evaluation is not worth the time."""
        is_training = torch.is_grad_enabled()
        return self._backend is not None and is_training and function not in self.failed

    def run[Result](self, function: Callable[..., Result], *args: Any, **kwargs: Any) -> Result:
        """Calls `function`, compiled if possible."""
        if self.compiles(function):
            with suppress(CompileError):
                return self.run_compiled(function, *args, **kwargs)
        return function(*args, **kwargs)

    def run_compiled[Result](
        self, function: Callable[..., Result], *args: Any, **kwargs: Any
    ) -> Result:
        """Calls the compiled `function`, even if it has failed to compile for other inputs.

        Raises:
            CompileError: `function` cannot be compiled for these inputs, and has not run.
            PlanFailed: The same, if `is_required`.
        """
        is_new = function not in self._compiled
        if is_new:
            assert self._backend is not None
            self._compiled[function] = torch.compile(
                function, fullgraph=True, backend=self._backend, mode=self._mode
            )
        mark_dynamic(tree_leaves((args, kwargs)))
        try:
            with (
                activity.step("compiling the model") if is_new else nullcontext(),
                torch._dynamo.config.patch(recompile_limit=MAX_GRAPHS),
                # Otherwise a failure to compile the backward pass would be raised in that pass.
                torch._functorch.config.patch(force_non_lazy_backward_lowering=True),
            ):
                result: Result = self._compiled[function](*args, **kwargs)
        except (
            torch._dynamo.exc.TorchDynamoException,
            torch._dynamo.exc.FailOnRecompileLimitHit,
        ) as error:
            if is_out_of_memory(error):
                raise
            cause = getattr(error, "inner_exception", error)
            reason = str(cause).strip().partition("\n")[0][:300]
            if self.is_required:
                raise PlanFailed(f"torch.compile failed: {reason}", job.UNCOMPILED) from error
            if not self.failed:
                activity.print_line(
                    f"torch.compile failed, so training runs uncompiled and slower: {reason}"
                )
            self.failed.add(function)
            raise CompileError from error
        return result


class CompileError(Exception):
    """Raised by `Compiler.run_compiled`."""


def mark_dynamic(values: Iterable[object]) -> None:
    """Lets a graph accept these tensors in other sizes, except where weights determine them."""
    for value in values:
        if isinstance(value, Tensor):
            torch._dynamo.maybe_mark_dynamic(value, list(range(value.ndim)))


EAGER = Compiler(backend=None)
