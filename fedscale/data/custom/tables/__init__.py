"""Read tables in CSV, JSON, Parquet and Arrow files, and encode their columns."""
