"""Backward compatibility with the programs and stored results of older releases.

`renames` lists moved definitions, and `aliases` resolves old imports. `functional` has wrappers for
removed functions, and `retired` has released functions that fedscale no longer calls.

A function that also accepts old arguments or data is marked with `@backward_compatible`, which
names its adapter in `calls`, `clusters` or `records`. `members` keeps custom subclasses working,
and `older_runs` matches runs whose IDs differ between releases.

`tests/released` holds the programs and results that must keep working.
"""
