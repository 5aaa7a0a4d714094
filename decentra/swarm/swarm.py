"""``decentra.Swarm``, the public API. Between two optimizer steps, in the loop's own thread, it
does what the process beside the loop asked for.
"""

from __future__ import annotations

import time
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from math import prod
from pathlib import Path
from typing import Any, TypeVar

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from decentra.errors import ConfigError, DecentraError, ExitCode
from decentra.ids import STATISTICS
from decentra.ipc.sidecar import LEAVING_S, SidecarChannel, SidecarProcess
from decentra.models.shared import SharedModel, frozen_values, shared_tensors
from decentra.runtime.system import give_back_memory

Batch = TypeVar("Batch")
TELL_S = 0.02  # between two messages about steps
LOOK_S = 1.0  # while waiting, so often it looks whether ``stop`` was called
RANKS_STEPS = 8  # between two steps at which the ranks of a distributed job agree on what to do
# least time between two looks at the run's weights, and most of the time that these take
MEASURED_S, MEASURED_SHARE = 10.0, 0.02


class TokenCounter:
    """Counts what a model is given to learn from, before each forward: whole numbers are tokens, of
    others each row is an example. Padding, as an ``attention_mask`` names it, is left out.

    Knows nothing else, since whoever copies or pickles the model takes it along.
    """

    num = 0

    def __call__(self, _model: nn.Module, args: tuple[Any, ...], named: dict[str, Any]) -> None:
        batch = {**next((one for one in args if isinstance(one, Mapping)), {}), **named}
        found = [
            value
            for value in (batch.get("input_ids"), *args, *batch.values())
            if isinstance(value, Tensor) and value.ndim
        ]
        if not found or not torch.is_grad_enabled():
            return
        inputs = found[0]
        mask = batch.get("attention_mask")
        if inputs.is_floating_point():
            self.num += len(inputs)
        elif isinstance(mask, Tensor) and mask.shape == inputs.shape:
            self.num += int(mask.count_nonzero())
        else:
            self.num += inputs.numel()


class Swarm:
    """Trains the unfrozen parameters of ``model`` together with the other peers of a run, while
    your loop goes on::

        with decentra.Swarm(INVITE, model, optimizer) as swarm:
            for batch in swarm.batches(loader, num_steps=1000):
                ...
                optimizer.step()

    On entry the model gets the run's weights. At the end of the block all peers have the same
    model. An exception leaves at once and touches no weight. A checkpoint that you load meanwhile
    is not shared: at the next exchange the model gets the run's weights again.
    """

    def __init__(
        self,
        invite: str | Path,
        model: nn.Module,
        optimizer: Optimizer | None = None,
        *,
        parameters: Iterable[Tensor] | None = None,
        name: str = "peer",
        num_experts: int | None = None,
        wait_for_others: bool = True,
        min_peers: int = 1,
        timeout_s: float = 120.0,
        options: Sequence[str] = (),
    ) -> None:
        """``auth.invite``: the line that ``decentra host`` printed, or a file with it. ``optimizer``:
        its steps count; without it call ``step`` yourself.

        ``parameters``: what is shared; default: all that have ``requires_grad``. ``name``: of this
        peer; two on one machine need two. ``num_experts``: how many of a mixture's experts it
        trains; default: the run's. ``wait_for_others``: at
        the end wait until all peers are done, so that all have the same model; else leave once
        the others have this peer's last steps. ``min_peers``: ``join`` waits for this number.
        ``timeout_s``: how long the host may be silent while ``join`` waits, which then raises an
        error, and at the end, which then warns. ``options``: further ones of ``decentra join``,
        such as ("--up", "5mbit"), or "--verbose" for a full log. Raises ConfigError for a model
        that cannot be shared.
        """
        self.reason = ""  # once ``is_over``: the reason
        self.exit_code = ExitCode.FAILED  # how the process beside this one ended
        # set it now and then, and others see it in ``decentra status`` and ``history``
        self.loss: float | None = None
        # once ``is_over``: what this peer contributed, and the digests of its weights
        self.result: dict[str, Any] = {}
        # the run's weights on data that this peer does not train on, see ``measure``
        self.shared_loss: float | None = None
        self.first_loss: float | None = None  # and of those with which the run began
        # tokens that trained each expert of a mixture; default: as if each got all
        self.expert_tokens: Mapping[int, int] = {}
        self.seed = 0  # from joining on: a number of this peer's own, for the order of its data
        self._start = partial(SidecarProcess.start, str(invite), name, num_experts, options)
        self._waits_for_others, self._min_peers = wait_for_others, min_peers
        # accelerate's wrapper tells of no steps
        optimizer = getattr(optimizer, "optimizer", optimizer)
        # With Opacus the size of a sampled batch is private, so each step counts the expected one.
        self._expected_batch_size: float | None = getattr(optimizer, "expected_batch_size", None)
        optimizer = getattr(optimizer, "original_optimizer", optimizer)  # Opacus' has no hooks
        _check_optimizer(optimizer)
        self._model = SharedModel(model, shared_tensors(model, parameters), optimizer)
        if self._expected_batch_size is not None:
            _refuse_running_statistics(self._model)
        self._line, self._token_counter = SidecarChannel(timeout_s), TokenCounter()
        self._num_steps, self._num_tokens, self._told_steps, self._told_at = 0, 0, 0, 0.0
        self._limit: int | None = None  # after this number of steps it waits for a round
        self._hooks = ExitStack()
        self._has_ended = False
        self._is_done = self._is_finishing = False  # repeated to a process that is started again
        self._stop_why = ""  # set by ``stop``
        self._is_stopping = False
        self._metrics: dict[str, float] = {}
        self._foreign_fragments = frozenset[str]()  # that only other peers train
        self._last_fragments: list[str] = []  # whose vectors hold the run's last weights
        # for the run's weights; the request that gave them, and its fragments
        self._is_asking, self._shown = False, (0, list[str]())
        self._measures_at, self._measured_rounds = time.monotonic() + MEASURED_S, 0.0

    @staticmethod
    def create(
        folder: str | Path,
        model: nn.Module,
        *,
        inner_steps: int | None = None,
        parameters: Iterable[Tensor] | None = None,
        experts: str | None = None,
        settings: Sequence[str] = (),
        tokenizer: Any = None,
    ) -> None:
        """Make a run that begins with this model; ``decentra host FOLDER`` then prints the invite.

        ``inner_steps``: optimizer steps of each peer between two exchanges; default: 50, and 5
        for an adapter on a frozen model. ``experts``: name of the modules that hold a mixture's
        experts, such as "experts"; then each peer trains some of them. ``settings``: others, as
        ``decentra init --set`` takes them. ``tokenizer``: of transformers; ``decentra pull`` writes
        it beside the model. ``outer.lr`` is 2 unless the settings say otherwise: the sum of what
        two peers learnt.
        """
        from decentra.hf.result import files_of
        from decentra.runs.create_custom import create_run

        files = files_of(model, tokenizer)
        create_run(
            Path(folder),
            model,
            parameters=parameters,
            experts=experts,
            inner_steps=inner_steps,
            settings=settings,
            files=files,
        )

    @property
    def is_over(self) -> bool:
        """True once the loop is to end: the run is over, all peers are done, or ``stop`` was
        called.
        """
        return self._has_ended or self._is_stopping

    def metrics(self) -> dict[str, float]:
        """How the run is doing, for ``wandb.log`` and others: peers, rounds, bytes that this
        peer sent and received, the peers' mean loss.
        """
        return {f"swarm/{name}": value for name, value in self._metrics.items()}

    def batches(self, loader: Iterable[Batch], num_steps: int | None = None) -> Iterator[Batch]:
        """Batches of ``loader``, which is repeated, until all peers are done.

        This peer is done after ``num_steps`` optimizer steps; default: after each batch was there
        once. It trains on, since a model that only others train forgets this peer's data. So a
        learning rate schedule must not end before the loop does.
        """
        last = None if num_steps is None else self._num_steps + num_steps
        epoch, is_empty = 0, False
        while not is_empty:
            sampler: Any = getattr(loader, "sampler", None)
            if hasattr(sampler, "set_epoch"):  # DistributedSampler
                sampler.set_epoch(epoch)
            epoch, is_empty = epoch + 1, True
            for batch in loader:
                if self.is_over:
                    return
                is_empty = False
                yield batch
                if last is not None and self._num_steps >= last and not self._do_enough():
                    return
            if last is None and not self._do_enough():
                return

    def _do_enough(self) -> bool:
        """This peer is done; whether it trains on."""
        if self._waits_for_others and not self._is_done:
            self._is_done = True
            self._tell_steps(done=True)
        return self._waits_for_others

    def stop(self, reason: str = "it was asked to stop") -> None:
        """End the loop after the current step, with a last exchange and without waiting for others.
        For signal handlers and other threads.
        """
        self._stop_why = reason

    def join(self) -> Swarm:
        """Enters the run, as the block does: returns when the model holds the run's weights. Raises
        DecentraError with the reason why it cannot take part.
        """
        if self._has_ended:
            raise ConfigError("this Swarm is over: make another one to join again")
        if self._model.vectors:
            return self
        try:
            self._begin()
        except BaseException:
            self.leave()
            raise
        if self.is_over:
            self.leave()
            error = DecentraError(self.reason or self._stop_why)
            error.exit_code = self.exit_code
            raise error
        self._hooks.enter_context(
            self._model.model.register_forward_pre_hook(self._token_counter, with_kwargs=True)
        )
        if (optimizer := self._model.optimizer) is not None:
            untraced: Any = torch.compiler.disable  # torch.compile of a step would trace the hooks
            self._hooks.enter_context(
                optimizer.register_step_pre_hook(untraced(lambda *_: self._model.watch.look()))
            )
            self._hooks.enter_context(
                optimizer.register_step_post_hook(untraced(lambda *_: self._count()))
            )
        return self

    def step(self, num_tokens: int | None = None) -> None:
        """Count an optimizer step, and do what the swarm asks for. Call it where no ``optimizer``
        was given, after the last backward pass, on every rank.

        ``num_tokens``: the weight of this step beside those of other peers; default: tokens, or
        else examples, that the model was given since the last.
        """
        if self._model.optimizer is not None:
            raise ConfigError(
                "the optimizer that Swarm was given tells of its steps: leave out swarm.step(), or that optimizer"
            )
        self._count(num_tokens)

    def _count(self, num_tokens: int | None = None) -> None:
        if self._has_ended:
            return
        self._num_steps += 1
        if self._expected_batch_size is not None:
            num_tokens = max(1, round(self._expected_batch_size * self._line.num_ranks))
        self._num_tokens += int(
            max(1, self._token_counter.num * self._line.num_ranks)
            if num_tokens is None
            else num_tokens
        )
        self._token_counter.num = 0
        if (now := time.monotonic()) > self._told_at + TELL_S:
            self._told_at = now
            self._tell_steps()
        if self._line.num_ranks == 1 or self._num_steps % RANKS_STEPS == 0:
            while not self._has_ended and (
                (message := self._hear(LOOK_S if (has_to_wait := self._has_to_wait()) else 0.0))
                or has_to_wait
            ):
                self._do(message or {})
        self._model.watch.remember()

    def measure(self, evaluate: Callable[[], float]) -> None:
        """Call it after each step: now and then ``evaluate`` finds the run's weights in the model,
        and gives their loss on data that you do not train on.

        ``decentra status`` then shows whether the run gets better. It takes 2 % of the time at
        most. After the block it measures the last weights.
        """
        if self._line.is_closed and self._last_fragments and not self._is_stopping:
            self.shared_loss = evaluate()
        elif self.is_to_measure:
            with self.shared_weights() as are_here:
                if are_here:
                    self.shared_loss = evaluate()
                    self.first_loss = (
                        self.shared_loss if self.first_loss is None else self.first_loss
                    )

    @property
    def is_to_measure(self) -> bool:
        is_new = self._metrics.get("rounds", 0) > self._measured_rounds
        return (
            is_new
            and time.monotonic() >= self._measures_at
            and not self.is_over
            and self._line.num_ranks == 1
        )

    @contextmanager
    def shared_weights(self) -> Iterator[bool]:
        """Meanwhile the model has the run's newest weights, and afterwards its own again. On every
        rank. Gives False once the run is over.
        """
        began, self._is_asking, self._shown = time.monotonic(), True, (0, [])
        self._line.say(show=True)
        self._obey(until="show")
        self._is_asking, (number, fragments) = False, self._shown
        try:
            yield bool(fragments)
        finally:
            for fragment in fragments:
                self._model.move("swap", fragment, self._line.share)
            if fragments:
                self._tell_steps(did=number)
            now, self._measured_rounds = time.monotonic(), self._metrics.get("rounds", 0)
            self._measures_at = now + max(MEASURED_S, (now - began) / MEASURED_SHARE)

    def finish(self) -> None:
        """Ends the run's part, as the end of the block does, with the last exchange. The model then
        holds the weights of the run.
        """
        if self._line.is_closed:
            return
        was_told = (
            self._num_steps > 0 or not self._token_counter.num or self._model.watch.is_unchanged()
        )
        try:
            self._finish(was_told)
        finally:
            self._close(LEAVING_S)
        if not was_told:
            reason = "no optimizer step was seen, so there was only one exchange, now"
            warnings.warn(f"{reason}: give Swarm the optimizer, or call swarm.step()", stacklevel=2)
        if not self._last_fragments and self.reason:
            warnings.warn(
                f"the model does not hold the run's last weights: {self.reason}", stacklevel=2
            )
        if self._is_stopping:
            self.reason = self._stop_why

    def _finish(self, was_told: bool) -> None:
        if not self._has_ended:
            if not was_told:
                self._count()
            self._model.watch.look()
            if self._model.watch.is_replaced and self._token_counter.num:
                warnings.warn(
                    "the last steps are not shared: another optimizer made them than the one that Swarm was given",
                    stacklevel=3,
                )
            self._tell_steps()
            self._is_finishing = True
            self._say_finish()
            try:
                self._obey(until="over")
            except BaseException as error:
                self.leave()
                # that ends the wait, and the script goes on
                if not self._waits_for_others or not isinstance(error, KeyboardInterrupt):
                    raise
        for fragment in self._last_fragments:  # the loop may have trained on since
            self._model.move("load", fragment, self._line.share)

    def leave(self) -> None:
        """Leave at once, without touching a weight."""
        self._close(0.0)

    def _close(self, patience_s: float) -> None:
        self._hooks.close()
        self._has_ended = True
        self._model.release()
        self._line.close(patience_s)

    __enter__ = join

    def __exit__(self, error: object, *_: object) -> None:
        self.finish() if error is None else self.leave()

    # ------------------------------------------------------------ what the process beside the loop
    # asks for

    def _begin(self) -> None:
        """Start it, and wait for the run's weights."""
        model = self._model
        shapes = {name: shared.shape for name, shared in model.shared.items()}
        self._line.open(self._start, sum(prod(shape) for shape in shapes.values()))
        self._line.say(
            parameters=shapes, frozen=frozen_values(model.model, model.shared), **self._totals()
        )
        self._obey(until="go")
        while not self.is_over and self._metrics.get("peers", 1) < self._min_peers:
            self._obey(until="metrics")
        model.watch.remember()
        if self._is_finishing:
            self._say_finish()
        elif self._is_done:
            self._line.say(done=True)

    def _say_finish(self) -> None:
        self._line.say(finish=True, waits=self._waits_for_others and not self._is_stopping)

    def _obey(self, until: str) -> None:
        """Do what is asked for until this is said. Ends after ``timeout_s`` without a message from
        the run.
        """
        heard_s = time.monotonic()
        while not self._has_ended:
            message = self._hear(LOOK_S, heard_s) or {}
            self._do(message)
            heard_s = time.monotonic() if message else heard_s
            is_shown = until == "show" and self._shown[0] > 0  # perhaps while it was on hold
            if until in message or is_shown or (self._is_stopping and not self._is_finishing):
                return

    def _hear(self, wait_s: float, heard_s: float = float("inf")) -> dict[str, Any] | None:
        return self._line.hear(
            wait_s, {"stop": True} if self._stop_why and not self._is_stopping else None, heard_s
        )

    def _do(self, message: dict[str, Any]) -> None:
        model = self._model
        match message:
            # it does not wait for them any more
            case {"show": _, "number": number} if not self._is_asking:
                self._tell_steps(did=number)
            case {"do": todo, "number": number, "show": _}:
                for fragment in todo:
                    model.move("swap", fragment, self._line.share)
                self._shown = number, list(todo)
            case {"do": todo, "number": number}:
                for fragment, what in todo.items():
                    model.move(what, fragment, self._line.share)
                self._tell_steps(did=number, is_replaced=model.watch.is_replaced)
                loaded = {fragment for fragment, what in todo.items() if what == "load"}
                if loaded - self._foreign_fragments:
                    model.watch.is_replaced = False
            case {"layout": layout}:
                model.divide(layout, self._line.floats_N)
            case {"others": names, "foreign": fragments}:
                model.leave_to_others(names)
                self._foreign_fragments = frozenset(fragments)
            case {"go": seed}:
                self.seed = seed
            case {"limit": limit}:
                self._limit = limit
            case {"metrics": metrics}:
                self._metrics = metrics
                if new := model.new_parameters():
                    names = f"{', '.join(new[:3])}{' and others' if len(new) > 3 else ''}"
                    warnings.warn(
                        f"trained but not shared: {names}. Unfreeze or replace layers before you make the Swarm",
                        stacklevel=5,
                    )
            case {"stop": _}:
                self._is_stopping = True
                if self._is_finishing:
                    self._say_finish()
            case {"hold": _}:
                give_back_memory()  # the gradients'
                self._obey(until="free")
            case {"wait": fragments}:
                self._obey(until="over")
                self._last_fragments = fragments
            case {"over": reason}:
                self._has_ended, self.reason, self.exit_code = (
                    True,
                    reason,
                    ExitCode(message.get("exit_code", ExitCode.FAILED)),
                )
                self.result = message.get("result", {})
            case {"gone": _} if model.vectors:
                warnings.warn(
                    "the process that exchanges weights was killed; it is started again",
                    stacklevel=4,
                )
                model.vectors = {}
                self._begin()
            case {"gone": _}:
                self._has_ended, self.reason = (
                    True,
                    "the process that exchanges weights ended before it had any; its last words say why",
                )

    def _has_to_wait(self) -> bool:
        has_to_wait = (
            self._limit is not None and self._num_steps >= self._limit and not self._is_stopping
        )
        if has_to_wait and self._told_steps != self._num_steps:
            self._tell_steps()
        return has_to_wait

    def _totals(self) -> dict[str, object]:
        experts = list(self.expert_tokens.items())
        return {"steps": self._num_steps, "tokens": self._num_tokens, "experts": experts}

    def _tell_steps(self, **answer: object) -> None:
        loss, measured = (
            None if self.loss is None else float(self.loss),
            [self.shared_loss, self.first_loss],
        )
        self._told_steps = self._num_steps
        self._line.say(**self._totals(), loss=loss, measured=measured, **answer)


def _refuse_running_statistics(model: SharedModel) -> None:
    """Raises ConfigError if the model shares statistics of its data, which get no noise."""
    for name, shared in model.shared.items():
        if shared.module == STATISTICS:
            raise ConfigError(
                f"{name} would be shared without noise, so Opacus' guarantee would not hold: "
                "use GroupNorm or LayerNorm instead of that layer"
            )


def _check_optimizer(optimizer: object) -> None:
    """Raises ConfigError where its steps cannot be counted, or an exchange would not move all
    copies of the weights.
    """
    kind = type(optimizer).__name__
    if optimizer is not None and not isinstance(optimizer, Optimizer):
        raise ConfigError(
            f"{kind} is no torch.optim.Optimizer: leave it out, and call swarm.step() after each step"
        )
    if hasattr(optimizer, "train") and hasattr(optimizer, "eval"):  # schedule-free ones
        raise ConfigError(
            f"{kind} trains a second copy of the weights, which an exchange would not move: use AdamW"
        )
