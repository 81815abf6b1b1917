"""Randomly damaged CSV files and edge lists end in data or in a one-line refusal."""

import random

from fedscale.data.custom.table import BadDataError
from fedscale.data.custom.tables import delimited
from fedscale.data.utf8 import NotUtf8Error
from fedscale.identity.files import file_sha256
from fedscale.regimes.graphs.edge_file import NodeNames, read_edges

TABLES = [
    "a,b,label\n1.5,u,0\n2.5,v,1\n3,u,0\n4e-1,v,1\n",
    "Title\nclient;x;day;label\nn;1,5 €;3.4.2020;a\ns;2,5 €;13.4.2020;b\nn;1.234,5 €;;a\nSum;;;\n",
    'text\tlabel\n"a 3"" disk"\t1\n"two\nlines"\t0\nan "inch\t1\n',
    "1 2.5 0\n2 3.5 1\n3 4.5 0\n",
    "4,rest,0.5;\n4,run,1.5;\n7,rest,-2;\n",
    'sep=|\n"day"|"y"\n1/13/2020|1\n2/1/2020|2.5\n',
]
EDGE_LISTS = [
    "source,target\n0,1\n1,2\n2,0\n",
    "3\n0\t1\n1\t2\n",
    "3 2\n0 1 {}\n1 2 {}\n",
    ",a,b,c\na,0,1,0\nb,0,0,1\nc,1,0,0\n",
    "# links\n,0,1\n0,a,b\n1,b,c\n",
    "graph [\nnode [ id 0 ]\nnode [ id 1 ]\nnode [ id 2 ]\nedge [ source 0 target 1 ]\n]\n",
]
PIECES = [
    *",;\t| \n\r\"'#.-+e%{}[]\\019\0\x0b\x0c\x1c\xa0\ufeff\u2028²٣−é",
    *("", "\n\n", ",,,", '""', "nan", "inf", "1e999", "9" * 30, "label", "sep=", "99/99/9999"),
]


def damaged(rng, samples):
    """Return a sample after a few insertions, deletions, repetitions or a truncation."""
    text = rng.choice(samples)
    for _ in range(rng.randint(1, 4)):
        start = rng.randint(0, len(text))
        end = start + rng.choice([0, 0, 1, 1, 3, 10, 100])
        text = text[:start] + rng.choice([*PIECES, *[text[start:end] * 3] * 5]) + text[end:]
    content = text.encode()
    return content[: rng.randint(0, len(content))] if rng.random() < 0.1 else content


def check_refusal(error, content):
    # A ValueError from a library is no refusal, and has no remedy after a semicolon.
    assert "; " in str(error) and "\n" not in str(error), content


def test_csv_files(tmp_path):
    rng = random.Random(0)
    num_read = 0
    for _ in range(400):
        content = damaged(rng, TABLES)
        path = tmp_path / rng.choice(["d.csv", "d.txt"])
        path.write_bytes(content)
        try:
            table, _ = delimited.read(str(path), rng.choice(["", "", "2"]))
        except (BadDataError, NotUtf8Error) as error:
            check_refusal(error, content)
        else:
            table.validate(full=True)
            assert table.num_rows <= content.count(b"\n") + content.count(b"\r") + 1, content
            num_read += 1
    assert 100 < num_read < 380


def test_edge_lists(tmp_path):
    rng = random.Random(0)
    path = tmp_path / "edges.csv"
    num_read = 0
    for _ in range(600):
        content = damaged(rng, EDGE_LISTS)
        path.write_bytes(content)
        names = NodeNames(rng.choice([(), ("a", "b", "c")]))
        try:
            pairs, _ = read_edges(str(path), file_sha256(str(path)), "", 3, names)
        except ValueError as error:
            check_refusal(error, content)
        else:
            assert pairs.shape[1:] == (2,) and ((pairs >= 0) & (pairs < 3)).all(), content
            num_read += 1
    assert 50 < num_read < 550
