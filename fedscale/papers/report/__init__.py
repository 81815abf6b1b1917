"""The report of `fedscale reproduce`: a paper's tables and figures, with computed verdicts."""
