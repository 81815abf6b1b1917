"""Result storage: Parquet tables, checkpoints and locks. Imports neither torch nor Ray."""
