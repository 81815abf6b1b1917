"""What released versions offered by name is there: arguments, settings, flags, columns, …"""

import json
from pathlib import Path

import pytest
from offered import offered

from fedscale.compat.clusters import GONE

HERE = Path(__file__).parent
PROMISED = [
    (version.parent.name, *json.loads(line))
    for version in sorted(HERE.glob("*/offered.jsonl"))
    for line in version.read_text().splitlines()
]
TOPICS = sorted({(version, topic) for version, topic, _, _ in PROMISED})


@pytest.fixture(scope="module")
def today():
    return offered()


def lost_parameters(before, now):
    """Return which calls that were right before are refused now."""
    if before is None or now is None:
        return []
    taken = [name.strip(",=") for name in now]
    lost = [f"has no {name}" for name in before if name.strip(",=") not in taken and name[0] != "*"]
    if any(name.startswith("**") for name in now):
        lost = []
    for place, name in enumerate(name.strip("=") for name in before if name[0] not in ",*"):
        if not lost and taken[place : place + 1] != [name]:
            lost.append(f"{name} was argument {place + 1}")
    known = {name.strip(",=") for name in before}
    new = [n for n in now if n[0] != "*" and n[-1] != "=" and n.strip(",") not in known]
    return lost + [f"needs {name}, which nobody gave" for name in new]


REMADE = ("pfpt", "pfpt_dec")
"""Methods whose results were wrong: their runs are made again."""


def lost(topic, name, before, now):
    """Return what of an entry is gone, in words."""
    if name not in now:
        return [f"{name} is gone"]
    if topic == "functions":
        return [f"{name}: {what}" for what in lost_parameters(before, now[name])]
    if topic == "objects":
        gone = [f"{name}.{member} is gone" for member in before if member not in now[name]]
        both = before.keys() & now[name].keys()
        return gone + [
            f"{name}.{member}: {what}"
            for member in sorted(both)
            for what in lost_parameters(before[member], now[name][member])
        ]
    if topic == "runs":
        same = before == now[name] or name.split()[0] in REMADE
        return [] if same else [f"{name}: the run {before} is now called {now[name]}"]
    slot = name.partition(".")[0]  # a key that leads on to today's is there
    there = {*now[name], *(key.partition(".")[2] for key in GONE if key.startswith(f"{slot}."))}
    return [f"{name}: {word} is gone" for word in before if word not in there]


@pytest.mark.parametrize(("version", "topic"), TOPICS, ids=[" ".join(pair) for pair in TOPICS])
def test_what_a_version_offered_is_there(version, topic, today):
    found = [
        text
        for made_by, about, name, entry in PROMISED
        if (made_by, about) == (version, topic)
        for text in lost(topic, name, entry, today[topic])
    ]
    assert not found, (
        f"{version} is released, and programs written against it must go on working. Keep the "
        f"old names as well (fedscale/earlier has them): {'; '.join(found)}"
    )
