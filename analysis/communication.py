"""Score against communication: `python -m analysis.communication results`."""

import pandas as pd

from analysis.common import load_completed, main, seed_means


def communication(folder: str) -> pd.DataFrame:
    """Tabulate the score at each evaluation against the megabytes that clients have sent so far."""
    rounds, keys = load_completed(folder)
    # Accumulate before filtering: rounds without an evaluation also communicate.
    rounds["megabytes"] = rounds.groupby("run_id")["bytes_sent"].cumsum() / 1e6
    by_seed = seed_means(rounds.dropna(subset="score"), [*keys, "round"], ["megabytes", "score"])
    by_round = by_seed.groupby([*keys, "round"], dropna=False)
    table = by_round.agg(
        megabytes=("megabytes", "mean"), mean=("score", "mean"), std=("score", "std")
    )
    return table.reset_index()


if __name__ == "__main__":
    main(communication)
