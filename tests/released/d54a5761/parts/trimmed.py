import fedscale as fs


class Trimmed(fs.Merge):
    """Coordinate-wise trimmed mean of a client and its neighbours."""

    cohort_aware = True
    trim: int = 1

    def merge(self, neighbourhood):
        return neighbourhood.each(self.trimmed_mean)

    def trimmed_mean(self, values):
        trim = min(self.trim, (len(values) - 1) // 2)  # keep at least one value
        return values.sort(0).values[trim : len(values) - trim].mean(0)
