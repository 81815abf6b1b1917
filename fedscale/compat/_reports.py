"""The table of reports that `report.dispatch` had before the scripts declared their own."""

from fedscale.install import shipped_scripts
from fedscale.report._declared import declared_report

REPORTS = {name: declared_report(name) for name in shipped_scripts()}
SKEWS = (*(f"alpha {alpha:g}" for alpha in (0.01, 0.05, 0.1, 0.5, 1, 10)), "IID")
