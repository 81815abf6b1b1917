"""The engine of one run: workers that train, aggregate and evaluate, and their orchestrator."""
