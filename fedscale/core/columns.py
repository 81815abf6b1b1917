"""The declarations of the built-in result columns, which docs/reference/records.md describes.

A sweep stores four Parquet tables: `runs` (one row per run), `rounds` (one per round), `clients`
(one per evaluated client and round) and `clusters` (one per clustering that SSD-FL considered).
"""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass

import pyarrow as pa

ID = pa.dictionary(pa.int32(), pa.string())  # Many rows repeat one run ID.
BOOL = pa.bool_()
FLOAT = pa.float64()
INT = pa.int32()
LONG = pa.int64()
TEXT = pa.string()

RATE = "lr"
"""The column of the scheduled learning rate. A method with a rate of its own may log it there."""


@dataclass(frozen=True)
class Column:
    """A built-in column of a result table.

    Attributes:
        nullable: whether a value may be missing. The `INT` columns that are not nullable identify
            a row within its run.
        optional: whether a row or a stored table may omit the column.
    """

    name: str
    type: pa.DataType
    _: KW_ONLY
    nullable: bool = True
    optional: bool = False


COLUMNS: dict[str, list[Column]] = {
    "runs": [
        Column("run_id", ID, nullable=False),
        Column("sweep", TEXT, nullable=False),
        Column("method", TEXT, nullable=False),
        Column("label", TEXT, nullable=False),
        Column("config", TEXT, nullable=False),
        Column("seed", LONG, nullable=False),
        Column("status", TEXT, nullable=False),
        Column("reason", TEXT),
        Column("warnings", TEXT),
        Column("versions", TEXT),
        Column("revision", TEXT),
        Column("device", TEXT),
        Column("precision", TEXT),
        Column("start", TEXT),
        Column("ignored_conditions", TEXT, optional=True),
        Column("data_layout", TEXT, optional=True),
        Column("images_sha256", TEXT, optional=True),
        Column("host", TEXT, optional=True),
        Column("attempt_id", TEXT, optional=True),
        Column("warning_kinds", TEXT, optional=True),
        Column("threads", INT),
        Column("steps", INT),
        Column("seconds", FLOAT),
    ],
    "rounds": [
        Column("run_id", ID, nullable=False),
        Column("round", INT, nullable=False),
        Column("phase", TEXT, nullable=False),
        Column("cycle", INT),
        Column("accuracy_mean", FLOAT),
        Column("accuracy_min", FLOAT),
        Column("accuracy_max", FLOAT),
        Column("accuracy_std", FLOAT),
        Column("accuracy_own_mean", FLOAT),
        Column("accuracy_averaged", FLOAT),
        Column("accuracy_ci", FLOAT),
        Column("loss", FLOAT),
        Column("consensus_error", FLOAT),
        Column("disagreement", FLOAT),
        Column("head_error", FLOAT),
        Column("rho", FLOAT),  # the mixing matrix's second largest absolute eigenvalue
        Column("prompt_norm", FLOAT),
        Column("prompt_spread", FLOAT),
        Column("prompts_mean", FLOAT),
        Column("merge_transported", FLOAT, optional=True),
        Column("bytes_sent", LONG),
        Column("bytes_prompts", LONG),
        Column("bytes_downloaded", LONG, optional=True),
        Column(RATE, FLOAT, optional=True),
        Column("gradient_steps", FLOAT, optional=True),
        Column("gradient_samples", FLOAT, optional=True),
        Column("finetuning_samples", FLOAT, optional=True),
        Column("trained_weights", FLOAT, optional=True),
        # The next three columns are the diagnostics of D-FROST's aggregation rule.
        Column("merge_objective", FLOAT),
        Column("merge_delta", FLOAT),
        Column("merge_bound", FLOAT),
        # The next six columns compare an SSD-FL run with the paper's convergence bounds.
        Column("gap", FLOAT),
        Column("gap_bound", FLOAT),
        Column("cluster_gap", FLOAT),
        Column("cluster_gap_bound", FLOAT),
        Column("stationarity", FLOAT),
        Column("stationarity_bound", FLOAT),
        Column("train_seconds", FLOAT),
        Column("merge_seconds", FLOAT),
        Column("measure_seconds", FLOAT),
        Column("active_clients", INT),
        Column("evaluated_clients", INT, optional=True),
    ],
    "clients": [
        Column("run_id", ID, nullable=False),
        Column("round", INT, nullable=False),
        Column("client", INT, nullable=False),
        Column("domain", TEXT),
        Column("samples", LONG),
        Column("accuracy", FLOAT),
        Column("accuracy_own", FLOAT),
        Column("loss", FLOAT),
        Column("prompts", INT),
        Column("client_name", TEXT, optional=True),
    ],
    "clusters": [
        Column("run_id", ID, nullable=False),
        Column("S", INT, nullable=False),  # the number of clusters
        Column("clusters", pa.list_(pa.list_(INT)), nullable=False),
        Column("conductances", pa.list_(FLOAT)),
        Column("lower_bounds", pa.list_(FLOAT)),
        Column("thresholds", pa.list_(FLOAT)),
        Column("score", FLOAT),
        Column("feasible", BOOL),
        Column("chosen", BOOL, nullable=False),
        Column("links", pa.list_(pa.list_(INT))),
        Column("optimizers", pa.list_(TEXT)),
    ],
}
"""The columns of each table, in the order in which they are stored."""
