"""A comparison says which bytes it counts, and which curves have fewer seeds."""

import fedscale as fs
from tests.support import grids


def test_the_exchanged_bytes_are_uploads_plus_downloads(tmp_path):
    settings = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 4}
    run = fs.run(fs.preset("fedavg", rounds=2, **settings), results=str(tmp_path))
    expected = run.rounds[["bytes_sent", "bytes_downloaded"]].to_numpy().sum()
    assert fs.load(tmp_path / "runs", "final")["total_bytes_exchanged"].tolist() == [expected]
    values = ["total_bytes_sent", "total_bytes_exchanged"]
    table = fs.compare(tmp_path, "runs", values=values).to_markdown()
    assert "Total uploaded (" in table and "Total uploaded and downloaded (" in table


def test_a_figures_caption_names_the_rows_with_fewer_seeds(tmp_path):
    for method, num_seeds in (("fedavg", 4), ("scaffold", 3)):
        for seed in range(num_seeds):
            grids.write(tmp_path, {"method": method}, seed, 0.5 + seed / 100)
    fs.compare(tmp_path, "s").save(x="round")
    (caption,) = (tmp_path / "paper").glob("*figure.tex")
    assert "SCAFFOLD: 3 seeds." in caption.read_text()
