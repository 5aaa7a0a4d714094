"""AdamW over torch's fused kernel (arXiv 1711.05101, alg. 2).

Not ``torch.optim.AdamW``: making any optimizer of torch loads its compiler, 2.4 seconds of CPU in
every member (``tests/bench/LOG.md``, 21 December 2026). The kernel is the same, and so are the
results, bit for bit.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

import torch
from torch import Tensor, nn

from decentra.config import TrainSpec
from decentra.delta.merge import orthogonalised
from decentra.system import give_back_memory

# in a model, and in its parameters that are updated together
LARGE_ELEMENTS, PIECE_ELEMENTS = 1 << 26, 1 << 22
EVERY, STRETCH, BLOCK_ROWS = 4, 2.5, 32  # chosen in trials: tests/bench/LOG.md, 22 December 2026
CACHED_ELEMENTS = 1 << 16  # few enough to stay in a CPU's cache


class AdamW:
    """Updates parameters in place from their ``grad``; one without a gradient is left alone.
    Matrices decay, vectors (norms: scales, not directions) do not.

    Moments of a large model are kept as bf16, as in the training of DeepSeek-V3 (arXiv 2412.19437,
    section 3.3).

    ``hidden``: matrices whose steps become nearly orthogonal, see ``_orthogonalise``.
    """

    def __init__(
        self,
        parameters: Iterable[nn.Parameter],
        train: TrainSpec,
        hidden: Iterable[nn.Parameter] = (),
    ) -> None:
        self._parameters, self._train, self._hidden, self._num_steps = (
            list(parameters),
            train,
            list(hidden),
            0,
        )
        self._dtype = (
            torch.bfloat16
            if sum(p.numel() for p in self._parameters) > LARGE_ELEMENTS
            else torch.float32
        )
        # how many updates, and both moments
        self.state: dict[Tensor, tuple[Tensor, Tensor, Tensor]] = {}

    @torch.no_grad()
    def step(self, lr: float) -> None:
        """One update; gradients are dropped."""
        groups: defaultdict[tuple[bool, int], list[Tensor]] = defaultdict(list)
        num_elements = 0
        for parameter in self._parameters:
            if parameter.grad is not None:
                num_elements += parameter.numel()
                groups[parameter.ndim >= 2, num_elements // PIECE_ELEMENTS].append(parameter)
                if parameter not in self.state:
                    mean, square = (
                        torch.zeros_like(parameter, dtype=self._dtype),
                        torch.zeros_like(parameter, dtype=self._dtype),
                    )
                    self.state[parameter] = torch.zeros((), device=parameter.device), mean, square
        for (is_matrix, _), members in groups.items():
            steps, *kept = (
                list(one) for one in zip(*map(self.state.__getitem__, members), strict=True)
            )
            # the same tensors where they are fp32
            means, squares = ([one.float() for one in moments] for moments in kept)
            torch._foreach_add_(steps, 1)
            torch._fused_adamw_(
                members,
                [p.grad for p in members if p.grad is not None],
                means,
                squares,
                [],
                steps,
                amsgrad=False,
                lr=lr,
                beta1=self._train.beta1,
                beta2=self._train.beta2,
                weight_decay=self._train.weight_decay if is_matrix else 0.0,
                eps=1e-8,
                maximize=False,
                grad_scale=None,
                found_inf=None,
            )
            if self._dtype != torch.float32:
                torch._foreach_copy_([*kept[0], *kept[1]], [*means, *squares])
        self._num_steps += 1
        self._orthogonalise(lr)
        self.forget_gradients()
        if self._dtype != torch.float32:
            give_back_memory()  # else the heap grows from step to step

    def _orthogonalise(self, lr: float) -> None:
        """Replace the last ``EVERY`` steps of a hidden matrix, as the moments estimate them, by a
        nearly orthogonal one that is ``STRETCH`` times as long.

        Muon orthogonalises all matrices in each step (kellerjordan.github.io/posts/muon). Here
        matrices take turns, in blocks of ``BLOCK_ROWS``: the cost of a parameter does not grow with
        the width of the model.
        """
        blocks: defaultdict[torch.Size, list[tuple[Tensor, ...]]] = defaultdict(list)
        for matrix in self._hidden[self._num_steps % EVERY :: EVERY]:
            if matrix.grad is not None:
                count, *moments = self.state[matrix]
                for rows in zip(
                    *(torch.split(one, BLOCK_ROWS) for one in (matrix.data, *moments)), strict=True
                ):
                    blocks[rows[0].shape].append((count, *rows))
        for shape, found in blocks.items():
            most = max(
                1, (PIECE_ELEMENTS if found[0][0].is_cuda else CACHED_ELEMENTS) // shape.numel()
            )
            for first in range(0, len(found), most):
                counts, weights, means, squares = zip(*found[first : first + most], strict=True)
                count_B11 = torch.stack(counts)[:, None, None]
                length_B11 = (1 - self._train.beta2**count_B11).sqrt() / (
                    1 - self._train.beta1**count_B11
                )
                steps_BRN = (
                    torch.stack(means)
                    .float()
                    .mul_(length_B11)
                    .div_(torch.stack(squares).float().sqrt_().add_(1e-8))
                )
                change_BRN = orthogonalised(steps_BRN, 2).mul_(STRETCH).sub_(steps_BRN)
                torch._foreach_sub_(weights, change_BRN.unbind(), alpha=lr * EVERY)

    def forget_gradients(self) -> None:
        for parameter in self._parameters:
            parameter.grad = None
