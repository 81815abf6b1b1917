"""Earlier versions: their names, their arguments, their settings, their records.

Programs that were written for them go on working, and no other room knows how. `doors` leads from
what is gone to what there is today, when somebody asks for it:

- `MODULES` and `NAMES`: a module, function or class under its earlier name
- `CALLS`: a function that also takes the arguments which it once had; `calls` translates them
- `settings`: keys that were typed or recorded; `clusters`: two that one has replaced
- `records`: rows, states and searches, when they are read or a sweep goes on with them

What moves or is renamed gets a line in one of these tables. `tests/released` has the programs.
"""
