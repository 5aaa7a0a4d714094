"""A plain `pull` of a run that is training gives the weights of exactly one round."""

import pytest
from torch import nn

from decentra import Swarm
from decentra.config.resolve import resolve
from decentra.protocol.modes import new_run_state
from decentra.runs.exporting import newest_weights
from decentra.runs.run_dir import RunDir
from tests.support.in_process import decentra
from tests.support.processes import LocalCluster, read_log

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

WIDTH = 768
LOOP = f"""
import sys, decentra, torch
model = torch.nn.Sequential(*(torch.nn.Linear({WIDTH}, {WIDTH}) for _ in range(4)))
optimizer = torch.optim.SGD(model.parameters())
with decentra.Swarm(sys.argv[1], model, optimizer, name="anna") as swarm:
    for _ in swarm.batches(range(1000 if swarm.is_sync else 10**9)):
        model(torch.randn(4, {WIDTH})).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
"""
MODES = {
    "sync": {"rounds": 1000},
    "async": {"inner_steps": 1, "settings": {"rounds": {"min_interval_s": 0.05, "up": "10gbit"}}},
}


def weights_by_round(run):
    state = new_run_state(resolve(run.manifest()))
    weights = {}
    for logged in read_log(run):
        state.apply(logged.number, logged.entry)
        digests = {fragment: each.weights for fragment, each in state.fragment_states.items()}
        weights.setdefault(state.num_rounds, digests)
    return weights


@pytest.mark.parametrize("mode", MODES)
def test_all_fragments_are_from_the_named_round(mode, tmp_path, monkeypatch):
    run = RunDir(tmp_path / "run")
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(4)))
    Swarm.create(run.root, model, mode=mode, peers=1, **MODES[mode])
    (tmp_path / "loop.py").write_text(LOOP)
    pulls = []
    with LocalCluster(tmp_path) as cluster:
        host = cluster.host(run).start()
        invite = cluster.invite_of(host)
        peer = cluster.script(tmp_path / "loop.py", "anna", invite).start()
        cluster.wait_for_rounds(host, 6)
        # As is, as a download that has to follow the run, and as one that cannot keep up.
        for limits in ({}, {"MAX_LAG_ROUNDS": -1}, {"MAX_DOWNLOADS_PER_FRAGMENT": 0}):
            for name, value in limits.items():
                monkeypatch.setattr(newest_weights, name, value)
            pulls.append(decentra("pull", run.root, tmp_path / "model", "--json").json)
        peer.kill()
        host.interrupt()

    expected = weights_by_round(run)
    assert pulls[1]["num_rounds"] > pulls[0]["num_rounds"] > 0
    for pull in pulls:
        assert len(pull["weights"]) > 1
        assert pull["weights"] == expected[pull["num_rounds"]]
