"""Write, compact and read the Parquet files of the result tables."""
