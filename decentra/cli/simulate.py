"""`decentra simulate`: simulates a federated run on one machine, and compares it with baselines.

`--arms` selects the setups to compare. "together" is federated training, "pooled" is
centralised training on all peers' data, and "alone" is local-only training on each peer's data.
"""

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import typer

from decentra.cli.app import (
    AnswersOpt,
    ChrfOpt,
    ColumnsOpt,
    JsonOpt,
    SftOpt,
    app,
    loading_libraries,
    parse_columns,
    parse_sft_arguments,
)
from decentra.cli.joining.join import BitsOpt
from decentra.cli.joining.launcher import restart_on_one_device
from decentra.cli.output import print_json
from decentra.data.files import check_locations
from decentra.errors import ConfigError, DataError
from decentra.runtime import activity
lazy from decentra.config import ColumnMap, PeerConfig, parse_config
lazy from decentra.simulation.partition import Partition
lazy from decentra.simulation.report import ALL_PEERS

MAX_PEERS = 200  # splitting a table keeps one file open per peer

Locations = Mapping[str, str | Path]  # keyed by peer name


@app.command()
@activity.announce("simulating")
def simulate(
    run_dir: Annotated[
        Path, typer.Argument(metavar="RUN_DIR", help="run directory created by 'decentra init'")
    ],
    data: Annotated[
        list[str],
        typer.Option(
            help="one peer's data, as for 'join'; the peer is named after the file; repeatable"
        ),
    ],
    test: Annotated[
        list[str] | None,
        typer.Option(
            help="test data; pass it once for all peers, or once for each --data; default: the "
            "peers' held-out rows"
        ),
    ] = None,
    split: Annotated[
        int | None,
        typer.Option(min=2, max=MAX_PEERS, help="split a single --data among this many peers"),
    ] = None,
    by: Annotated[
        str | None,
        typer.Option(
            help="with --split: rows with the same value in this column go to the same peer"
        ),
    ] = None,
    dirichlet: Annotated[
        float | None,
        typer.Option(
            help="with --by: spread each value's rows over the peers with this Dirichlet "
            "concentration; 0.1 is skewed, 100 is nearly uniform"
        ),
    ] = None,
    columns: ColumnsOpt = None,
    seeds: Annotated[
        int, typer.Option(min=1, help="number of repetitions, each with a different row order")
    ] = 1,
    arms: Annotated[
        str,
        typer.Option(
            help="comma-separated setups to compare: together (federated), pooled (centralised) "
            "and alone (local-only)"
        ),
    ] = "together,pooled,alone",
    answers_file: AnswersOpt = None,
    chrf: ChrfOpt = False,
    upload: Annotated[
        str | None,
        typer.Option(help="upload bandwidth for the time estimates; default: the run's setting"),
    ] = None,
    device: Annotated[str, typer.Option(help="auto, cpu, mps, cuda or cuda:N")] = "auto",
    bits: BitsOpt = None,
    sft: SftOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Simulate a run on this machine, and compare it with local-only and centralised training.

    If it is interrupted, run the same command again to train the remaining setups.

    Example: decentra simulate my-run --data anna.csv --data ben.csv --test test.csv
    """
    test = test or []
    if split is None and (by is not None or dirichlet is not None):
        raise ConfigError("--by and --dirichlet require --split, the number of peers")
    if (split is None) == (len(data) == 1):
        raise ConfigError(
            "at least two peers are required; pass --data once per peer, or one --data with "
            "--split N"
        )
    if len(test) not in (0, 1, len(data)):
        raise ConfigError(
            f"expected --test once, or once for each --data; got it {len(test)} times"
        )
    check_locations([*data, *test])
    peer = parse_config(PeerConfig, {"device": device, "bits": bits, "up": upload}, "simulate")
    with loading_libraries():
        restart_on_one_device(peer.device)
        from decentra.inference.evaluation.answers import check_answers_file
        from decentra.simulation.partition import Partition
        from decentra.simulation.recipe import SharedOptions, simulate_recipe
    if answers_file is not None:
        check_answers_file(answers_file)
    options = SharedOptions(
        parse_columns(columns), parse_sft_arguments(sft), peer.device, peer.bits
    )

    with TemporaryDirectory(prefix="decentra-") as scratch:
        if split is None:
            peer_data, test_data = _name_peers(data, test)
        else:
            partition = Partition(split, by, dirichlet)
            peer_data, test_data = _partition_data(
                partition, data, test, Path(scratch), options.columns
            )
        report = simulate_recipe(
            run_dir,
            peer_data,
            test_data,
            options,
            requested_arms=arms.split(","),
            num_seeds=seeds,
            answers_file=answers_file,
            with_chrf=chrf,
        )
    report = replace(report, uplink=upload or report.uplink)
    if as_json:
        print_json({"ok": True, **report.to_json()})
    else:
        print(report)


def _name_peers(data: Sequence[str], test: Sequence[str]) -> tuple[Locations, Locations]:
    names = [Path(os.path.abspath(location)).stem for location in data]
    if len(set(names)) < len(names):  # as in anna/train.csv and ben/train.csv
        names = [f"{name}-{number}" for number, name in enumerate(names, start=1)]
    test_names = [ALL_PEERS] if len(test) == 1 else names[: len(test)]
    return dict(zip(names, data, strict=True)), dict(zip(test_names, test, strict=True))


def _partition_data(
    partition: Partition,
    data: Sequence[str],
    test: Sequence[str],
    folder: Path,
    columns: ColumnMap | None,
) -> tuple[Locations, Locations]:
    peer_data = partition.write(data[0], folder / "train", columns)
    if len(peer_data) < len(partition.names):
        raise DataError(
            f"only {len(peer_data)} of {len(partition.names)} peers receive rows from {data[0]}; "
            "split it among fewer peers"
        )
    for line in partition.describe_topics():
        activity.print_line(line)
    return peer_data, partition.write(test[0], folder / "test", columns) if test else {}
