"""Tell the splits, clients and classes of a dataset from the paths of its files."""
