"""Times the host's work in a round of 16 deltas, from their bytes to the stored update.

    python -m tests.bench.aggregation [--json] [--quick]

The models are the FineWeb-Edu recipe and a small MoE, with the defaults of pretraining on a fast
host: `topk512` deltas and `int2` updates. The deltas are a common signal plus noise, and come from
16 members, or from 2 members and 14 guests. Commit 821ea0da, the previous release, gets the same
packets in the same run. Each release has its own newest format, so only ours keeps a residual.

    speedup_over_previous  its CPU time for the recipe over ours; the lower of the two groups
    bytes_over_previous    the size of our delta over its, at the same compression error
    two_cores_over_one     the recipe's rounds per second with two threads over those with one; the
                           lower of the two groups
"""

import json
import math
import os
import subprocess
import sys
import tomllib
from dataclasses import asdict
from pathlib import Path
from typing import Any

import torch

from decentra.deltas.compression.packet import encode_packet
from tests.bench import aggregation_trial
from tests.bench.aggregation_trial import CODEC, NUM_PEERS, NUM_SETS, packet_path
from tests.bench.commands import scratch_folder
from tests.bench.measure import describe_machine, make_parser, print_result, report_progress
from tests.compatibility.releases import RELEASES, extract_package
from tests.support.command_line import REPOSITORY
from tests.support.corpus import SMALL_CONFIG
from tests.support.pretraining import describe_run, scratch_manifest

PREVIOUS_FORMAT = 15
RECIPE = tomllib.loads((REPOSITORY / "peers/fineweb-edu.toml").read_text())["model"]["config"]
MODELS = {"small": SMALL_CONFIG | {"num_experts": 16}, "recipe": RECIPE | {"vocab_size": 49_152}}
NUM_GUESTS = {"members": 0, "guests": 14}
SIGNAL = 0.4  # Relative to the noise. The deltas then have a cosine of about 0.07.


def write_run(config: dict[str, Any], folder: Path) -> int:
    """Writes a model's manifest, fragments and deltas, and returns its number of parameters."""
    settings = {
        "format": PREVIOUS_FORMAT,
        "name": "aggregation",
        "model": {"config": config, "num_experts": config["num_experts"]},
        "outer": {"judges_guests": True},
        "codec": {"name": CODEC, "updates": "int2"},
    }
    manifest, layout = describe_run(scratch_manifest(settings))
    folder.mkdir()
    (folder / "manifest.json").write_text(manifest.model_dump_json())
    (folder / "fragments.json").write_text(json.dumps([asdict(each) for each in layout.fragments]))

    # Each vector is a window of one pool, because drawing the values takes longer than the rounds.
    torch.manual_seed(0)
    pool = 1e-3 * torch.randn(2 * max(fragment.num_elements for fragment in layout.fragments))
    for index, fragment in enumerate(layout.fragments):
        size = fragment.num_elements
        starts = torch.randperm(size)[: NUM_SETS * (NUM_PEERS + 1)].view(NUM_SETS, -1)
        for number, (signal_start, *noise_starts) in enumerate(starts.tolist()):
            for peer, start in enumerate(noise_starts):
                values_N = pool.narrow(0, start, size).add(
                    pool.narrow(0, signal_start, size), alpha=SIGNAL
                )
                packet = encode_packet(fragment, values_N, CODEC)
                packet_path(folder, number, index, peer).write_bytes(packet)
    return sum(fragment.num_elements for fragment in layout.fragments)


def run_trial(package: Path, folder: Path, *options: object) -> dict[str, Any]:
    command = [sys.executable, "-P", aggregation_trial.__file__, str(folder), *map(str, options)]
    environment = os.environ | {"PYTHONPATH": str(package), "OMP_NUM_THREADS": "1"}
    result = json.loads(subprocess.check_output(command, env=environment))
    report_progress(f"{folder.name}, {package.name}, {options}: {result}")
    return result


def measure_model(config: dict[str, Any], folder: Path, previous_package: Path) -> dict[str, Any]:
    num_params = write_run(config, folder)
    previous = run_trial(previous_package, folder, 1, *NUM_GUESTS.values())
    ours = run_trial(REPOSITORY, folder, 1, *NUM_GUESTS.values())
    threaded = run_trial(REPOSITORY, folder, 2, *NUM_GUESTS.values())
    assert math.isclose(ours["error"], previous["error"], rel_tol=1e-3), "the errors differ"

    figures: dict[str, Any] = {
        "num_params": num_params,
        "bytes_over_previous": ours["delta_bytes"] / previous["delta_bytes"],
    }
    for index, group in enumerate(NUM_GUESTS):
        old, new, two = (each["groups"][index] for each in (previous, ours, threaded))
        figures[group] = {
            "cpu_s": new["cpu_s"],
            "previous_cpu_s": old["cpu_s"],
            "ns_per_weight": 1e9 * new["cpu_s"] / num_params,
            "speedup_over_previous": old["cpu_s"] / new["cpu_s"],
            "two_cores_over_one": new["wall_s"] / two["wall_s"],
            "counted_fraction": min(old["counted_fraction"], new["counted_fraction"]),
        }
    return figures


def main() -> None:
    args = make_parser(__doc__).parse_args()
    models = dict.fromkeys(MODELS, MODELS["small"]) if args.quick else MODELS
    with scratch_folder("aggregation") as folder:
        previous = extract_package(RELEASES[PREVIOUS_FORMAT], folder / "previous")
        figures = {name: measure_model(models[name], folder / name, previous) for name in models}
    recipe = figures["recipe"]
    summary = {
        name: min(recipe[group][name] for group in NUM_GUESTS)
        for name in ("speedup_over_previous", "two_cores_over_one")
    }
    summary["bytes_over_previous"] = recipe["bytes_over_previous"]
    print_result(summary | figures | {"machine": describe_machine()}, args.json)


if __name__ == "__main__":
    main()
