"""The peak memory of `decentra eval` on a small file and a large one, with a tiny model.

python -m tests.bench.eval_memory
"""

from __future__ import annotations

import json
import resource

from tests.bench.commands import run_decentra, scratch_folder
from tests.support.pretrained import pretrained

SIZES = (5000, 100_000)  # ascending, since the peak is that of all commands so far


def main() -> None:
    peak_mib = {}
    with scratch_folder("eval") as folder:
        model = pretrained(folder / "model")
        table = folder / "test.csv"
        for num_rows in SIZES:
            rows = [f"Who keeps hive {number}?,Marta" for number in range(num_rows)]
            table.write_text("\n".join(["q,a", *rows]))
            result = run_decentra("eval", model, "--data", table, "--columns", "prompt=q,answer=a")
            peak_kib = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss
            peak_mib[result["num_rows"]] = peak_kib >> 10
    print(json.dumps({"peak_mib": peak_mib}))


if __name__ == "__main__":
    main()
