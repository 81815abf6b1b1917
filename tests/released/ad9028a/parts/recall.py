def worst_recall(labels, predicted):
    """The share of its samples that is found of the class that does worst."""
    return min((predicted[labels == k] == k).mean() for k in set(labels))
