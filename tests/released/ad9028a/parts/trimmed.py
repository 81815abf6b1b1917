import fedscale as fs


class Trimmed(fs.Merge):
    """Coordinate-wise trimmed mean over each closed neighbourhood."""

    trim: int = 1

    def merge(self, near):
        return near.each(self.trimmed_mean)

    def trimmed_mean(self, values):
        trim = min(self.trim, (len(values) - 1) // 2)  # where few take part
        return values.sort(0).values[trim : len(values) - trim].mean(0)
