"""Learning tasks, which define the training loss and the evaluation metrics."""
