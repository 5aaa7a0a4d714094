"""Trains the small MoE once, with decentra's rounds or with a rival's.

All methods share the model, the initial weights, the rows, and the step of `tests.bench.small_moe`.
decentra's settings come from `decentra init`, and its rounds are those of `decentra simulate`. The
rivals' rounds are in `_train_rival`, and use decentra's codecs. Losses are those that `decentra
simulate` computes for held-out files, in nats per byte.

Shapes: N all parameters, P peers, S steps, B rows, T tokens.
"""

import hashlib
import io
import math
import shlex
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass, fields
from itertools import islice, pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Literal

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor

from decentra.cli.commands import app
from decentra.config import Manifest
from decentra.deltas.compression.packet import decode_packet, encode_packet
from decentra.ids import peer_seed
from decentra.inference.evaluation.scoring import score_rows
from decentra.runs.run_dir import RunDir
from decentra.runtime.devices import cpu_has_bf16
from decentra.simulation import arms, recipe
from decentra.simulation.swarm import UPDATE_DELAY, Learner, SimulatedSwarm, Weights
from decentra.train.rows.order import shuffled_rows
from tests.bench.commands import scratch_folder
from tests.bench.measure import stored
from tests.bench.pretraining_trial import OPTIONS, Result
from tests.bench.small_moe import ExpertSettings, SmallMoe, SmallTrainer
from tests.support.corpus import Text, small_model, write_texts

MODEL = f"{small_model(16)} --num-experts 16 --host-upload 1gbit --set admission.mode=open"
NUM_STEPS = 1000
LENGTH = 128  # see `small_model`
TUNING_SEED = 7
RIVAL_WARMUP_STEPS = 30
FORMAT_WITHOUT_RESIDUALS = 15
SLOWDOWN = 4


@dataclass(frozen=True)
class Arm:
    """One training.

    Attributes:
        method: "decentra", or "rival" for the rule of `_train_rival`. A rival with one peer is one
            machine without rounds.
        num_peers: The peers, which share the text.
        num_slow: For decentra, how many of them are slower by a factor of `SLOWDOWN`.
        num_guests: For decentra, how many of them are judged guests.
        inner_steps: The steps of each peer in a round.
        codec: The codec of the deltas. Default: the one that `init` chooses, or fp32 for a rival.
        lr: The inner learning rate. A rival needs one.
        init: For decentra, further options of `decentra init`.
        updates: The codec of the updates, with the same default as `codec`.
        outer_lr: A rival's outer learning rate.
        momentum: A rival's outer Nesterov momentum.
        error_decay: The fraction of its compression error that a rival's peer drops in each round.
        per_sender: Whether a rival averages each value over the peers that sent it, as the code
            of SparseLoCo does. Its paper averages over all peers.
        in_weights: Whether a rival's compression error stays in its weights, as decentra's does.
        residual: Whether the compression error of a quantized update is added to the next one.
        delay: The fraction of a round for which peers train on until its update arrives.
        num_steps: The steps of each peer.
        batch_size: The rows of a step.
        seed: Decides the order of the rows. `TUNING_SEED` is scored on the validation rows.
        text: What the peers read.
        expert_lr: See `ExpertSettings`.
        expert_momentum: See `ExpertSettings`.
        expert_steps: See `ExpertSettings`.
    """

    method: Literal["decentra", "rival"] = "decentra"
    num_peers: int = 16
    num_slow: int = 0
    num_guests: int = 0
    inner_steps: int = 25
    codec: str | None = None
    lr: float | None = None
    init: str = ""
    updates: str | None = None
    outer_lr: float = 1.0
    momentum: float = 0.0
    error_decay: float = 0.0
    per_sender: bool = False
    in_weights: bool = False
    residual: bool = True
    delay: float = UPDATE_DELAY
    num_steps: int = NUM_STEPS
    batch_size: int = 4
    seed: int = TUNING_SEED
    text: Text = "code"
    expert_lr: float = 1.0
    expert_momentum: float | None = None
    expert_steps: int = 1

    def __str__(self) -> str:
        """Returns the attributes that differ from the defaults, as `NAME=VALUE` words."""
        changed = [
            field.name for field in fields(self) if getattr(self, field.name) != field.default
        ]
        return " ".join(f"{name}={shlex.quote(str(getattr(self, name)))}" for name in changed)

    @property
    def num_rounds(self) -> int:
        """The rounds. Their lengths differ by a step if they do not divide `num_steps`."""
        return self.num_steps // self.inner_steps

    def steps_of(self, index: int) -> int:
        """Returns the steps of one peer. The slow peers come last."""
        is_slow = index >= self.num_peers - self.num_slow
        return self.num_steps // SLOWDOWN if is_slow else self.num_steps


def create_run(folder: Path, arm: Arm) -> RunDir:
    """Runs `decentra init` in this process, which saves the time of its imports."""
    options = f"{MODEL} --peers {arm.num_peers} --set rounds.max_senders=16"
    options += f" --rounds {arm.num_rounds} --set rounds.inner_steps={arm.inner_steps} {arm.init}"
    if arm.codec:
        options += f" --set codec.name={arm.codec}"
    if arm.updates:
        options += f" --set codec.updates={arm.updates}"
    if arm.num_guests:
        options += " --set outer.judges_guests=true"
    if arm.lr:
        options += f" --sft learning_rate={arm.lr}"
    with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()):
        app(["init", str(folder), *shlex.split(options)], standalone_mode=False)
    return RunDir(folder)


class Bench:
    """The model and the texts that all arms share. `open_bench` creates it.

    Args:
        stack: Closes the run and deletes its folder.
        keep: A folder that caches results and tokenized rows.
    """

    def __init__(self, stack: ExitStack, keep: Path) -> None:
        torch.set_num_threads(1)
        self._keep = keep
        self._folder = stack.enter_context(scratch_folder("links"))
        run_dir = create_run(self._folder / "run", Arm())
        self._run = stack.enter_context(recipe.open_run(run_dir.root))
        self._manifest = run_dir.manifest()
        files, _ = write_texts(self._folder, 1, LENGTH)
        rows = {name: self._run.prepare_rows([file], {}).train for name, file in files.items()}
        module = recipe.make_shared_trainer(self._run, rows, OPTIONS).model
        layout = run_dir.layout(self._manifest)
        self._model = SmallMoe(module, layout, torch.bfloat16 if cpu_has_bf16() else torch.float32)
        self._initial_weights = arms.read_initial_weights(run_dir, self._manifest)

    @property
    def num_parameters(self) -> int:
        return self._model.whole.num_elements

    def result_of(self, arm: Arm) -> Result:
        """Returns an arm's loss, and the bytes that a peer sends and receives per step."""
        key = hashlib.sha256(str(arm).encode()).hexdigest()[:12]
        return stored(self._keep / f"{key}.json", lambda: self._train(arm))

    def _train(self, arm: Arm) -> Result:
        started_s = time.process_time()
        self._model.restart(self._initial_weights)
        train = self._train_decentra if arm.method == "decentra" else self._train_rival
        return {"arm": str(arm), **train(arm), "cpu_s": round(time.process_time() - started_s)}

    def _train_decentra(self, arm: Arm) -> Result:
        with TemporaryDirectory(dir=self._folder) as folder:
            manifest = create_run(Path(folder, "run"), arm).manifest()
        if not arm.residual:
            manifest = manifest.model_copy(update={"format": FORMAT_WITHOUT_RESIDUALS})
        num_members = arm.num_peers - arm.num_guests
        learners = {
            name: Learner(trainer.step, arm.steps_of(index), is_guest=index >= num_members)
            for index, (name, trainer) in enumerate(self._make_trainers(arm, manifest, {}).items())
        }
        swarm = SimulatedSwarm(manifest, self._model, self._initial_weights, learners)
        swarm.update_delay = arm.delay
        swarm.run()
        peer_steps = arm.num_peers * arm.num_steps
        return {
            "loss": self._loss_of(swarm.pulled_weights(), arm),
            "up_bytes_per_step": swarm.costs.delta_bytes / peer_steps,
            "down_bytes_per_step": (swarm.costs.num_bytes - swarm.costs.delta_bytes) / peer_steps,
            "learning_rate": manifest.inner_lr,
        }

    def _train_rival(self, arm: Arm) -> Result:
        """Trains with the rule that DiLoCo and SparseLoCo (arXiv 2508.15706) have in common.

            error    <- (1 - error_decay) error + local weights - global weights
            sent     <- compress(error);  error <- error - sent
            velocity <- momentum velocity + mean of sent
            update   <- outer_lr (mean of sent + momentum velocity)

        DiLoCo quantises, and SparseLoCo sends the top k without momentum. The update is compressed
        with error feedback too. It arrives late, and a peer keeps the steps that it made meanwhile.
        The loss is the better of those with and without momentum in the last update.
        """
        model = self._model
        changes = {"learning_rate": arm.lr, "warmup_steps": RIVAL_WARMUP_STEPS}
        trainers = list(self._make_trainers(arm, self._manifest, changes).values())
        if arm.num_peers == 1:
            for number in range(arm.num_steps):
                trainers[0].step(number)
            return {"loss": self._loss_of(model.split(model.weights_N), arm)}

        def compress(values_N: Tensor, codec: str) -> tuple[Tensor, int]:
            packet = encode_packet(model.whole, values_N, codec)
            return decode_packet(packet, model.whole).dense(), len(packet)

        global_N = model.weights_N.clone()
        local_PN = global_N.repeat(arm.num_peers, 1)
        error_PN, shift_PN = torch.zeros(2, *local_PN.shape)
        velocity_N, residual_N, update_N = torch.zeros(3, len(global_N))
        up_bytes = down_bytes = 0
        ends = [index * arm.num_steps // arm.num_rounds for index in range(arm.num_rounds + 1)]
        for start, end in pairwise(ends):
            arrival = start + max(round(arm.delay * (end - start)), math.ceil(arm.delay))
            sum_N, num_senders_N = torch.zeros(2, len(global_N))
            for trainer, local_N, error_N, shift_N in zip(
                trainers, local_PN, error_PN, shift_PN, strict=True
            ):
                model.weights_N.copy_(local_N)
                for number in range(start, arrival):
                    trainer.step(number)
                model.weights_N.add_(update_N).sub_(shift_N)
                for number in range(arrival, end):
                    trainer.step(number)
                local_N.copy_(model.weights_N)
                torch.sub(local_N, global_N, out=shift_N)
                if arm.in_weights:
                    sent_N, num_bytes = compress(shift_N, arm.codec or "fp32")
                    local_N.sub_(shift_N, alpha=arm.error_decay)
                    torch.mul(sent_N, 1 - arm.error_decay, out=shift_N)
                else:
                    error_N.mul_(1 - arm.error_decay).add_(shift_N)
                    sent_N, num_bytes = compress(error_N, arm.codec or "fp32")
                    error_N.sub_(sent_N)
                sum_N.add_(sent_N)
                if arm.per_sender:
                    num_senders_N.add_(sent_N.sign_().abs_())
                up_bytes += num_bytes
            mean_N = sum_N / (num_senders_N.clamp_min(1) if arm.per_sender else arm.num_peers)
            velocity_N.mul_(arm.momentum).add_(mean_N)
            residual_N.add_(mean_N.add(velocity_N, alpha=arm.momentum), alpha=arm.outer_lr)
            update_N, num_bytes = compress(residual_N, arm.updates or "fp32")
            residual_N.sub_(update_N).mul_(arm.residual)
            global_N.add_(update_N)
            down_bytes += num_bytes
        global_N.add_(residual_N)  # the host could publish its exact weights at the end
        endings = [global_N]
        if arm.momentum:
            endings.append(global_N.sub(velocity_N, alpha=arm.outer_lr * arm.momentum))
        return {
            "loss": min(self._loss_of(model.split(each), arm) for each in endings),
            "up_bytes_per_step": up_bytes / arm.num_peers / arm.num_steps,
            "down_bytes_per_step": down_bytes / arm.num_steps,
        }

    def _make_trainers(
        self, arm: Arm, manifest: Manifest, changes: Mapping[str, Any]
    ) -> dict[str, SmallTrainer]:
        arguments = dict(manifest.sft or {}) | dict(changes)
        experts = ExpertSettings(arm.expert_lr, arm.expert_momentum, arm.expert_steps)
        shape = (arm.num_steps, arm.batch_size, LENGTH)
        trainers = {}
        for index, (name, tokens) in enumerate(self._read_tokens(arm).items()):
            tokens_SBT = tokens.view(shape)[: arm.steps_of(index)]
            trainers[name] = SmallTrainer(
                self._model, tokens_SBT, arguments, manifest.inner, experts
            )
        return trainers

    def _read_tokens(self, arm: Arm) -> dict[str, Tensor]:
        """Returns each peer's full rows, in the order in which a simulation reads them."""
        num_rows = arm.num_steps * arm.batch_size
        path = self._keep / f"{arm.text}-{arm.num_peers}-{num_rows}-{arm.seed}.safetensors"
        if not path.exists():
            tokens = {}
            with TemporaryDirectory(dir=self._folder) as folder:
                num_bytes = round(1.1 * num_rows * LENGTH)
                files, _ = write_texts(Path(folder), arm.num_peers, num_bytes, arm.text)
                for name, file in files.items():
                    rows = self._run.prepare_rows([file], {}).train.remove_columns("labels")
                    stream = shuffled_rows(rows, peer_seed(arm.seed, name), first_row=0)
                    full = (row["input_ids"] for row in stream if len(row["input_ids"]) == LENGTH)
                    tokens[name] = torch.tensor(list(islice(full, num_rows)), dtype=torch.uint8)
            path.parent.mkdir(parents=True, exist_ok=True)
            save_file(tokens, path)
        return load_file(path)

    def _loss_of(self, weights: Weights, arm: Arm) -> float:
        self._model.load_module(weights)
        is_validation = arm.seed == TUNING_SEED
        _, held_out = write_texts(self._folder, 1, 0, arm.text, is_validation=is_validation)
        with recipe.open_test_rows(self._run, held_out, OPTIONS) as rows:
            return round(score_rows(self._model.module.eval(), rows).metrics()["loss"], 4)


@contextmanager
def open_bench(keep: Path) -> Iterator[Bench]:
    with ExitStack() as stack:
        yield Bench(stack, keep)
