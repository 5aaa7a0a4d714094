"""Two peers train a digit classifier, and each protects its data with differential privacy.

    python peers/differential_privacy.py create my-run   # the organiser, once
    decentra host my-run --uses 2                        # prints an invite for two peers
    python peers/differential_privacy.py INVITE even     # a peer
    python peers/differential_privacy.py INVITE odd      # the other peer

Opacus clips each per-example gradient and adds noise (DP-SGD, arXiv 1607.00133). Everything that
the peer sends is derived from those noisy gradients, so the guarantee also holds against the
organiser. `decentra.PrivacyBudget` records the spending in the peer's state directory, so EPSILON
holds across restarts and rollbacks. Each new run spends it again. Read docs/privacy.md before you
modify the script.

Requires `pip install opacus scikit-learn`.
"""

import secrets
import sys

import torch
from opacus import PrivacyEngine
from opacus.accountants.utils import get_noise_multiplier
from opacus.optimizers import DPOptimizer
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import decentra

EPSILON = 4.0
DELTA = 1e-5  # well below 1 / rows
NUM_STEPS = 200
BATCH_SIZE = 64
MAX_GRAD_NORM = 1.0
ROWS = {"even": slice(0, 1500, 2), "odd": slice(1, 1500, 2), "public": slice(1500, None)}
# The bytes of the Mersenne Twister's 624 words in the state of torch's CPU generator.
TWISTER_WORDS = slice(24, 24 + 624 * 8)


def digits(part: str) -> tuple[Tensor, Tensor]:
    """Returns the images, [rows, 64], and their labels.

    The images are normalised with constants, because a mean or variance computed from the private
    data would not be protected.
    """
    pictures, labels = load_digits(return_X_y=True)
    rows = ROWS[part]
    return torch.tensor(pictures[rows] / 8 - 1).float(), torch.tensor(labels[rows])


def make_model() -> nn.Module:
    return nn.Linear(64, 10)


def randomize_generator() -> None:
    """Sets the state of torch's CPU generator to secret random bytes.

    This generator samples the batches and the noise, so an attacker who guesses its state can
    subtract the noise. Seeding is not sufficient, because the generator uses only 32 bits of a
    seed. Do not use `swarm.seed`, which is known to all peers.
    """
    state = torch.get_rng_state()
    secret = secrets.token_bytes(len(state[TWISTER_WORDS]))
    state[TWISTER_WORDS] = torch.tensor(list(secret), dtype=torch.uint8)
    torch.set_rng_state(state)


def make_private(
    engine: PrivacyEngine,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    loader: DataLoader,
    num_steps: int,
) -> tuple[nn.Module, DPOptimizer, DataLoader]:
    """Returns Opacus' model, optimizer and loader, which spend EPSILON in `num_steps` steps."""
    noise_multiplier = get_noise_multiplier(
        target_epsilon=EPSILON,
        target_delta=DELTA,
        sample_rate=1 / len(loader),
        steps=num_steps,
        accountant=engine.accountant.mechanism(),
    )
    return engine.make_private(
        module=model,
        optimizer=optimizer,
        data_loader=loader,
        noise_multiplier=noise_multiplier,
        max_grad_norm=MAX_GRAD_NORM,
    )


def private_step(loss: Tensor, optimizer: DPOptimizer) -> None:
    """Makes one step of DP-SGD.

    `loss` must be the mean of one loss per row. A mean over all tokens of the batch, as language
    models return it, lets one row rescale the others' gradients, which breaks the guarantee.
    """
    loss.backward()
    # Clipping does not bound NaNs. Other participants could craft weights that overflow on one
    # particular example, and this peer's failure would then reveal that it has that example.
    for parameter in optimizer.params:
        parameter.grad_sample.nan_to_num_(nan=0.0, posinf=0.0, neginf=0.0)
    optimizer.step()
    optimizer.zero_grad()


def train(invite: str, name: str) -> None:
    randomize_generator()
    engine = PrivacyEngine(accountant="rdp")
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    loader = DataLoader(TensorDataset(*digits(name)), BATCH_SIZE)
    model, optimizer, loader = make_private(engine, model, optimizer, loader, NUM_STEPS)
    budget = decentra.PrivacyBudget(engine.accountant, epsilon=EPSILON, delta=DELTA)

    try:
        with decentra.Swarm(invite, model, optimizer, name=name, privacy=budget) as swarm:
            for pictures, labels in swarm.batches(loader, NUM_STEPS):
                # Do not pass the loss to `swarm.log`, because it is not protected by noise.
                private_step(cross_entropy(model(pictures), labels), optimizer)
    finally:
        print(f"{name}: spent epsilon {engine.get_epsilon(DELTA):.2f} at delta {DELTA:g}")

    pictures, labels = digits("public")
    with torch.no_grad():
        accuracy = (model(pictures).argmax(1) == labels).float().mean().item()
    print(f"{name}: reads {accuracy:.0%} of the public digits")


if __name__ == "__main__":
    if sys.argv[1] == "create":
        decentra.Swarm.create(sys.argv[2], make_model(), mode="sync", peers=2, rounds=10)
    else:
        train(invite=sys.argv[1], name=sys.argv[2])
