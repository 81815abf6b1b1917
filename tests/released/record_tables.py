"""Record the comparison tables that a release writes for its own stored sweeps.

With that release on PYTHONPATH, run `python ../record_tables.py` in its folder here. It writes
`tables/SWEEP.csv` for each sweep in the `results` folder of an archive.
"""

import shutil
import tarfile
import tempfile
from pathlib import Path

from fedscale.cli.main import cli

if __name__ == "__main__":
    Path("tables").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as temporary:
        for path in Path().glob("*.tar.xz"):
            with tarfile.open(path) as archive:
                archive.extractall(temporary, filter="data")
        results = Path(temporary, "results")
        cli.main(["report", str(results)], standalone_mode=False)
        for sweep in results.iterdir():
            for table in results.glob(f"figures/{sweep.name}.csv"):
                shutil.copy(table, "tables")
