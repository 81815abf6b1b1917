"""The experiments and published results of the papers that `fedscale reproduce` repeats."""

from fedscale.papers import dfrost, fedopal, ssdfl

PAPERS = {module.PAPER.name: module.PAPER for module in (dfrost, ssdfl, fedopal)}
