"""Implements `decentra model merge`, which merges models or adapters and evaluates the result.

The input models are called *sources*. `merge_methods` lists the available methods. Two of them need
data: "regmean" fits the merged layers on samples of the training data, and "soup" selects the
sources to average by held-out loss.
"""

import gc
import random
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import cache
from itertools import cycle, repeat
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from decentra.config import ColumnMap
from decentra.errors import ConfigError, TrainingError
from decentra.hub import sanitiser
from decentra.inference.evaluation.compare import make_eval_encoder
from decentra.inference.evaluation.rows import EvalRows, open_eval_rows
from decentra.inference.evaluation.scores import Scores
from decentra.inference.evaluation.scoring import score_rows
from decentra.models.evaluate import evenly_spaced_indices
from decentra.models.folder import check_target
from decentra.models.hf.dtypes import parse_dtype
from decentra.models.hf.meta_model import build_meta_model
from decentra.models.hf.row_arguments import read_row_arguments
from decentra.models.lora_factors import LoraFactors, with_changes
from decentra.models.moe.experts import fused_tensors
from decentra.modular.derived import Derivation
from decentra.modular.extra_tensors import merge_extra_tensors
from decentra.modular.merge_methods import (
    LINEAR_METHODS,
    MergeConfig,
    make_merged_reader,
    merge_factors,
)
from decentra.modular.merge_report import OwnerScores, report_losses
from decentra.modular.regmean import regmean
from decentra.modular.soup import select_greedy_soup
from decentra.modular.sources import (
    Report,
    Source,
    describe_experts,
    open_base,
    open_checkpoints,
    open_sources,
    tensor_reader,
)
from decentra.runtime import activity

MAX_SAMPLED_ROWS = 1000

_RowArguments = tuple[tuple[str, Any], ...]


@dataclass(frozen=True)
class MergeRows:
    """The datasets for a merge, which are loaded in the same way as in `decentra eval`.

    Attributes:
        samples: The location of each model's training sample, used by regmean.
        held_out: The locations of the evaluation data, either one per model or one for all models.
        columns: The column mapping for tabular data.
    """

    samples: Sequence[str | Path] = ()
    held_out: Sequence[str | Path] = ()
    columns: ColumnMap | None = None

    def check(self, method: str, num_models: int) -> None:
        """Raises ConfigError if data that the method requires is missing, or if data is unused."""
        if method != "regmean" and self.samples:
            raise ConfigError(f"--data has no effect on {method}; use --eval-data to evaluate")
        if method == "regmean" and len(self.samples) != num_models:
            raise ConfigError(
                f"regmean needs --data for each of the {num_models} adapters (a sample of that "
                f"adapter's training data), got {len(self.samples)}"
            )
        if method == "soup" and not self.held_out:
            raise ConfigError("soup needs held-out data to select models; pass it with --eval-data")
        if len(self.held_out) not in (0, 1, num_models):
            raise ConfigError(
                f"expected --eval-data once, or once per model; got {len(self.held_out)}"
            )
        if self.columns is not None and not self.samples and not self.held_out:
            raise ConfigError("--columns has no effect without --data or --eval-data")


def merge(
    models: Sequence[str | Path],
    target: Path,
    config: MergeConfig,
    base: str | None = None,
    *,
    rows: MergeRows = MergeRows(),
    is_whole: bool = False,
    dtype: str | None = None,
) -> Report:
    """Merges models or adapters, saves the result and returns a report.

    If all inputs are adapters, the linear methods and regmean produce an adapter.

    Args:
        models: The models to merge, as local paths, runs or Hub IDs.
        target: The output folder.
        config: The merge method and its settings.
        base: The common base model. Defaults to the base model in the adapter configs.
        rows: The data for regmean, soup selection and the evaluation report.
        is_whole: Whether to save a full model even if the result could be an adapter.
        dtype: The dtype of a full model: "float32" (the default), "bfloat16" or "float16". 16 bits
            round small weight changes away.

    Raises:
        ConfigError: If the models are incompatible with each other or with the settings, or if
            `target` exists.
        DataError: If the data cannot be read.
        IntegrityError: If a model is corrupt or the result is not finite.
    """
    check_target(target)
    config.check(len(models))
    rows.check(config.method, len(models))
    saved_dtype = parse_dtype(dtype)
    with ExitStack() as stack:
        sources, base_source = open_sources(stack, models, base)
        origin = Derivation(
            "merge", sources, base_source, config.get_weights(len(sources)), saved_dtype
        )
        makes_adapter = _has_only_adapters(origin) and config.method in (*LINEAR_METHODS, "regmean")
        if dtype is not None and makes_adapter and not is_whole:
            raise ConfigError("--dtype has no effect on an adapter; add --whole, or omit it")
        _check_has_effect(origin, config, rows, is_whole=is_whole)
        primary = origin.primary

        @cache
        def open_held_out(location: str | Path, arguments: _RowArguments) -> EvalRows:
            return stack.enter_context(_open_rows(primary, location, rows.columns, arguments))

        # A source's loss is comparable only with losses on the same windows and target tokens.
        held_out = [
            open_held_out(location, _get_row_arguments(source, primary))
            for source, location in zip(sources, cycle(rows.held_out))
        ]
        base_name = origin.base_name()
        base_scores = _score(open_base(base_name), held_out) if base_name and held_out else None
        source_scores = _score_on_source_rows(sources, rows)

        selected_origin = origin
        if config.method == "soup":
            arguments = _get_row_arguments(primary, primary)
            all_rows = [open_held_out(location, arguments) for location in rows.held_out]
            selected_origin = _choose_soup(origin, all_rows, target)
        _write(selected_origin, target, config, rows, is_whole=is_whole)
        merged_scores = _score(Source(str(target), target), held_out) if held_out else []
        names = [source.name for source in sources]
        all_scores = (base_scores or repeat(None), source_scores, merged_scores)
        scores = list(map(OwnerScores, names, *all_scores, strict=False))
        can_route = _has_only_adapters(origin) and len(rows.held_out) > 1
        return {
            "ok": True,
            "dir": str(target),
            "method": config.method,
            "ingredients": [source.name for source in selected_origin.sources],
            "is_adapter": (target / sanitiser.ADAPTER_CONFIG).is_file(),
            "base": base_name,
            "kind": describe_experts(origin.primary.config),
            **report_losses(scores, can_route=can_route),
        }


def _has_only_adapters(origin: Derivation) -> bool:
    return all(source.is_adapter for source in origin.sources)


def _check_has_effect(
    origin: Derivation, config: MergeConfig, rows: MergeRows, *, is_whole: bool
) -> None:
    first = origin.sources[0]
    has_adapter = any(source.is_adapter for source in origin.sources)
    reads_base = config.needs_base or bool(config.only)
    if config.needs_base and origin.base is None:
        raise ConfigError(
            f"{config.method} needs the common base model to compute task vectors; pass --base"
        )
    if origin.base is not None and not (reads_base or has_adapter or rows.held_out):
        raise ConfigError(f"--base has no effect on {config.method}; omit the option")
    joins_base = origin.base is not None and (reads_base or (has_adapter and is_whole))
    if len(origin.sources) == 1 and not joins_base:
        raise ConfigError(
            f"merge: expected at least two models, got only {first.name}; the first argument is "
            "the output folder. To merge an adapter into its base model, pass --whole"
        )
    is_regmean = config.method == "regmean"
    if is_regmean and (not _has_only_adapters(origin) or _has_experts(first)):
        raise ConfigError("regmean only merges adapters of a dense model; use another --method")


def _has_experts(source: Source) -> bool:
    return any(fused_tensors(build_meta_model(source.config)))


def _write(
    origin: Derivation, target: Path, config: MergeConfig, rows: MergeRows, *, is_whole: bool
) -> None:
    factors = None
    if config.method == "regmean":
        factors = _merge_by_regmean(origin, config, rows)
    elif _has_only_adapters(origin):
        adapters = [source.factors for source in origin.sources]
        config.check_patterns({name for adapter in adapters for name in adapter})
        if config.method in LINEAR_METHODS:
            factors = merge_factors(adapters, config)
    if factors is not None and not is_whole:
        origin.save_adapter(target, factors)
        return

    with ExitStack() as stack:
        checkpoints = open_checkpoints(stack, origin.parents)
        reference = checkpoints[origin.parents.index(origin.primary)]
        if factors is None:
            config.check_patterns(reference.shapes)
            readers = list(map(tensor_reader, origin.sources, checkpoints, strict=False))
            base = None if origin.base is None else checkpoints[-1]
            read = make_merged_reader(readers, base, config)
        else:
            read = with_changes(reference, factors)
        method = config if factors is None else None
        extras = merge_extra_tensors(origin, checkpoints, reference, method)
        origin.save_model(target, reference.config, read, reference, extras)


def _merge_by_regmean(origin: Derivation, config: MergeConfig, rows: MergeRows) -> LoraFactors:
    adapters = [source.factors for source in origin.sources]
    samples = []
    for source, location in zip(origin.sources, rows.samples, strict=True):
        with _open_rows(source, location, rows.columns) as encoded:
            numbers = set(evenly_spaced_indices(encoded.num_sequences, MAX_SAMPLED_ROWS).tolist())
            sample = [row.tokens for number, row in enumerate(encoded) if number in numbers]
        random.Random(0).shuffle(sample)
        samples.append(sample)
    with ExitStack() as stack:
        (base,) = open_checkpoints(stack, origin.sources[:1])
        return regmean(base, adapters, samples, config.get_weights(len(adapters)))


def _choose_soup(origin: Derivation, held_out: Sequence[EvalRows], target: Path) -> Derivation:
    """Selects the sources of a greedy soup by held-out loss.

    Candidates are saved to a temporary folder next to `target`, so only one model is in memory.
    """

    def derive(indices: Sequence[int]) -> Derivation:
        return replace(origin, sources=[origin.sources[index] for index in indices], weights=())

    def compute_loss(indices: Sequence[int]) -> float:
        candidate = derive(indices)
        with TemporaryDirectory(prefix=f".{target.name}.", dir=target.parent) as scratch:
            model = candidate.sources[0]
            if len(indices) > 1:
                model = Source("soup", Path(scratch) / "soup")
                _write(candidate, model.folder, MergeConfig(), MergeRows(), is_whole=False)
            loss = Scores.concatenate(_score(model, held_out)).loss.value
        names = ", ".join(source.name for source in candidate.sources)
        activity.print_line(f"loss {loss:.4f} with {names}")
        return loss

    target.parent.mkdir(parents=True, exist_ok=True)
    return derive(select_greedy_soup(len(origin.sources), compute_loss))


def _get_row_arguments(source: Source, primary: Source) -> _RowArguments:
    """Returns the arguments of a source's training, with the EOS token of the primary model."""
    arguments = read_row_arguments(source.folder)
    arguments.pop("eos_token", None)
    if eos_token := read_row_arguments(primary.folder).get("eos_token"):
        arguments["eos_token"] = eos_token
    return tuple(sorted(arguments.items()))


@contextmanager
def _open_rows(
    source: Source,
    location: str | Path,
    columns: ColumnMap | None,
    row_arguments: _RowArguments | None = None,
) -> Iterator[EvalRows]:
    """Tokenizes rows for a source, by default with the arguments of its own training."""
    arguments = read_row_arguments(source.folder) if row_arguments is None else dict(row_arguments)
    with sanitiser.view(source.files) as folder:
        encoder, window_tokens = make_eval_encoder(folder, arguments)
        with open_eval_rows([location], columns, encoder, window_tokens) as rows:
            if rows.report.left_out or rows.report.cut or rows.report.unread or rows.report.notes:
                activity.print_line(f"{location}: {rows.report}")
            yield rows


def _score(source: Source, held_out: Sequence[EvalRows]) -> list[Scores]:
    gc.collect()  # free the previous model, which has reference cycles
    model = source.load()
    try:
        scores = {rows.file: score_rows(model, rows) for rows in _without_copies(held_out)}
        return [scores[rows.file] for rows in held_out]
    except TrainingError as error:
        raise TrainingError(f"{source.name}: {error}") from None


def _without_copies(held_out: Sequence[EvalRows]) -> list[EvalRows]:
    return list({rows.file: rows for rows in held_out}.values())


def _score_on_source_rows(sources: Sequence[Source], rows: MergeRows) -> list[Scores]:
    """Scores each source model on its held-out data, using that model's chat template."""
    scores = []
    for source, location in zip(sources, cycle(rows.held_out)):
        with _open_rows(source, location, rows.columns) as peer_rows:
            scores += _score(source, [peer_rows])
    return scores
