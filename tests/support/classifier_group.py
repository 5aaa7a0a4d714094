"""Simulated peers that train a small classifier, each on its own classes."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from torch import Tensor, nn

import decentra
from decentra.config.formats import CURRENT_FORMAT
from decentra.config.manifest import Mode
from decentra.runs.run_dir import RunDir
from decentra.simulation.arms import read_initial_weights
from decentra.simulation.swarm import Learner, SimulatedModel, SimulatedSwarm
from tests.support.attacks import Attack

SEEDS = range(3)
BATCH_SIZE = 8
NUM_ROUNDS = 20
SGD, ADAM = (torch.optim.SGD, 0.02), (torch.optim.Adam, 2e-3)
LOW, HIGH, ALL = range(5), range(5, 10), range(10)


def make_mlp() -> nn.Module:
    return nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 10))


@dataclass(frozen=True)
class Group:
    """Peers that train a classifier for three epochs, each on rows of its own classes."""

    classes: Sequence[range]
    num_rows: Sequence[int]
    mode: Mode = "sync"
    is_clipped: bool = True
    are_guests: bool = False
    format: int = CURRENT_FORMAT
    attack: Attack | None = None  # of the last peer
    lr_factor: float = 1.0  # of the last peer
    uses_adam: bool = False
    make_model: Callable[[], nn.Module] = make_mlp
    experts: str | None = None

    def accuracies(self, seed: int) -> Tensor:
        """Returns the final accuracy on each peer's classes, in percent."""
        torch.manual_seed(seed)
        centres = torch.randn(10, 32)
        model = self.make_model()

        def draw(classes: range, count: int) -> tuple[Tensor, Tensor]:
            labels = torch.tensor(classes)[torch.arange(count) % len(classes)]
            return centres[labels] + 1.5 * torch.randn(count, 32), labels

        tests = [draw(classes, 1000) for classes in self.classes]
        learners = {}
        for index, each in enumerate(zip(self.classes, self.num_rows, strict=True)):
            factor = self.lr_factor if index == len(self.classes) - 1 else 1.0
            optimizer_class, lr = ADAM if self.uses_adam else SGD
            optimizer = optimizer_class(model.parameters(), lr=factor * lr)
            learner = make_learner(model, optimizer, *draw(*each))
            learners[f"peer-{index}"] = replace(learner, is_guest=self.are_guests)
        if self.attack is not None:
            learners[max(learners)] = replace(learners[max(learners)], forge=self.attack.forge)

        with TemporaryDirectory() as folder:
            settings = {"outer": {"clipping": self.is_clipped}}
            decentra.Swarm.create(
                folder,
                model,
                mode=self.mode,
                rounds=NUM_ROUNDS,
                experts=self.experts,
                settings=settings,
            )
            run = RunDir(Path(folder))
            manifest = run.manifest()
            common = SimulatedModel(model, run.layout(manifest))
            weights = read_initial_weights(run, manifest)
        manifest = manifest.model_copy(update={"format": self.format})
        SimulatedSwarm(manifest, common, weights, learners).run()
        model.eval()
        hits = [model(inputs).argmax(dim=1) == labels for inputs, labels in tests]
        return 100 * torch.stack(hits).float().mean(dim=1)

    def all_accuracies(self) -> Tensor:
        """Returns the accuracies as [seeds, peers]."""
        return torch.stack([self.accuracies(seed) for seed in SEEDS])


def make_learner(
    model: nn.Module, optimizer: torch.optim.Optimizer, inputs: Tensor, labels: Tensor
) -> Learner:
    batches = [rows for _ in range(3) for rows in torch.randperm(len(labels)).split(BATCH_SIZE)]

    def step(number: int) -> None:
        optimizer.zero_grad()
        rows = batches[number]
        nn.functional.cross_entropy(model(inputs[rows]), labels[rows]).backward()
        optimizer.step()

    return Learner(step, len(batches))
