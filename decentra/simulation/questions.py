"""Generates answers to the test prompts of a simulation, and scores them with chrF.

A simulation compares several *arms* (training setups), such as federated and centralised training.
Each arm's model answers the same prompts. The prompts come from the test rows (examples) that have
a reference answer.
"""

from collections.abc import Iterable, Iterator, Mapping

lazy from transformers import PreTrainedTokenizerBase

from decentra.inference.evaluation.answers import answer_rows, compute_chrf, expected_answer
from decentra.inference.evaluation.rows import EvalRow, EvalRows
from decentra.models.hf.tokenizer import decode
from decentra.simulation.report import ALL_PEERS, ArmResult
lazy from decentra.models.hf.types import Model


class Questions:
    """The test rows that have a reference answer, in the same order for all arms.

    Args:
        tokenizer: The run's tokenizer.
        test_rows: The test rows, keyed by peer name, or by `ALL_PEERS` for a common test set.
    """

    def __init__(self, tokenizer: PreTrainedTokenizerBase, test_rows: Mapping[str, EvalRows]):
        owned = [(name, row) for name, rows in test_rows.items() for row in rows if row.has_answer]
        self._tokenizer = tokenizer
        self._owners = [name for name, _ in owned]
        self._rows = [row for _, row in owned]
        self._expected = [expected_answer(tokenizer, row) for row in self._rows]

    def __len__(self) -> int:
        return len(self._rows)

    def answer(self, model: Model) -> list[str]:
        """Generates and returns the model's answer to each prompt."""
        model.eval()
        return answer_rows(model, self._tokenizer, self._rows)

    def with_chrf(self, result: ArmResult) -> ArmResult:
        """Returns a copy of the result with the chrF score added to its metrics."""
        metrics = {}
        for name, row_metrics in result.metrics.items():
            indices = [
                index for index, owner in enumerate(self._owners) if name in (owner, ALL_PEERS)
            ]
            answers = [result.answers[index] for index in indices]
            expected = [self._expected[index] for index in indices]
            metrics[name] = (
                {**row_metrics, "chrf": compute_chrf(answers, expected)} if indices else row_metrics
            )
        return result.model_copy(update={"metrics": metrics})

    def records(self, results: Iterable[ArmResult]) -> Iterator[dict[str, object]]:
        """Yields one record per generated answer, including the prompt and reference answer."""
        for result in results:
            for index, answer in enumerate(result.answers):
                yield {
                    "arm": result.arm,
                    "peer": result.peer,
                    "seed": result.seed,
                    "rows": self._owners[index],
                    "question": self._get_question(self._rows[index]),
                    "expected": self._expected[index],
                    "answer": answer,
                }

    def _get_question(self, row: EvalRow) -> str:
        """Returns the prompt text, decoding the prompt tokens if the row has no stored text."""
        prompt = row.tokens[: row.answer_start]
        return row.question or decode(self._tokenizer, prompt, skip_special_tokens=True)
