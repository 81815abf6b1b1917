"""Device settings and device files."""

import json

import numpy as np
import pandas as pd
import pytest

import fedscale as fs
from fedscale.config.recorded import from_json
from fedscale.data import stored_runs
from fedscale.regimes.timing.fleet import Fleet
from tests.regimes.timing.support import execute
from tests.support.tabular import config

PLAIN = "speed,upload,download,latency,availability\n1.5,2,20,0.05,0.9\n3,0.5,8,0,1\n"


def from_file(path, content, **more):
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    keys = {"devices.name": "csv", "devices.file": str(path), "data.clients": 2}
    return fs.preset("fedavg", **keys | more)


@pytest.mark.parametrize(
    "content",
    [
        PLAIN,
        "client,speed,upload,download,latency,availability\n1.0,3,0.5,8,0,1\n0.0,1.5,2,20,0.05,0.9",
        PLAIN.replace("\n", ",,\r\n").encode("utf-8-sig") + b",,,,,,\r\n",
        PLAIN.replace(",", "\t"),
        "sep=;\r" + PLAIN.replace(",", ";").replace(".", ",").replace("\n", "\r"),
        (
            "Client ID,Gerät,Speed (GFLOP/s),upload_kbps, Download [Mbit/s],Latency (ms),"
            'Availability\n2,"a, b",3,500,8,0,100%\n1,c,"1,5",2E+03,20,50,90 %\n'
        ),
        "Devices of 2024\n\n" + PLAIN + "Total,2.5,28,0.05,1.9\n",
        "# " + PLAIN.replace(",", " "),
        PLAIN.replace("\n3", "\n" + PLAIN.partition("\n")[0] + "\n3"),
        "speed up down latency (ms) uptime\n1.5 2 20 50 0.9\n3 0.5 8 0 1",
        "MFLOPS,uplink (MBps),down_kB/s,network latency (ms),online\n1500,.25,2500,50,.9\n"
        "3000,.0625,1000,0,1",
        "computeSpeed,uploadMbps,downloadMbps,rtt_ms,Uptime %\n1.5,2,20,100,90\n3,0.5,8,0,100",
        "speed,upload,download,latency,availability\nTFLOP/s,kbit/s,,µs,\n.0015,2000,20,5e4,.9\n"
        ".003,500,8,0,1",
        PLAIN.replace("2,20,0.05", "250 kB/s,0.02Gbps,50 ms"),
    ],
)
def test_spreadsheet_exports_give_the_same_devices(content, tmp_path):
    devices = from_file(tmp_path / "devices.csv", content).devices
    rows = [devices.device(client, None) for client in (0, 1)]
    np.testing.assert_allclose(rows, [[1.5, 2, 20, 0.05, 0.9], [3, 0.5, 8, 0, 1]])


def test_decimal_commas_are_no_delimiters_although_the_rows_differ_in_length(tmp_path):
    content = "speed;bandwidth;note\n1,5;2;slow\n2,5;3\n3,5;4\n4,5;5\n"
    assert from_file(tmp_path / "devices.csv", content).devices.device(1, None).speed == 2.5


@pytest.mark.slow_except("-empty", "speed,bandwidth *", "speed *")
@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("", "empty"),
        ("client,speed,bandwidth\n1,1,1\n,2,2", "line 3 .* has no client ID"),
        ("client,speed,bandwidth\n1,1,1\ntotal,1,1\n,2,2", "line 4 .* has no client ID"),
        ("speed,bandwidth\n", "only a header"),
        ("speed,upload\n1,1\n1,1", "the column download is missing"),
        (
            "speed,bandwidth\n1,1\n\n-2,1",
            "line 4: the simulated device's speed is -2 but must be positive",
        ),
        ("speed,bandwidth\n1,1\n1", "line 3: the device's upload is '' but must be a number"),
        ("speed,bandwidth\n1,5,1\n1,1", "more cells than columns"),
        ('speed,bandwidth\n"1,500",1\n1,1', "ambiguous"),
        ("speed,bandwidth (mb/s)\n1,1\n1,1", "unknown unit"),
        ("speed (GHz),bandwidth\n1,1\n1,1", "unknown unit"),
        ("speed,bandwidth\n#N/A,1\n1,1\n1,1", "line 2: .* is '#N/A'"),
        ("speed;bandwidth\n1;1\n#WERT!;1\n1;1", "line 3: .* is '#WERT!'"),
        ("speed;bandwidth\n1,5;1.500\n1;1", "ambiguous"),
        ("speed,bandwidth\n1,5 ms\n1,1", "'5 ms' but must be a number"),
        ("client,speed,bandwidth\n1,1,1\n3,1,1", "without gaps"),
        ("speed,bandwidth,latancy\n1,1,1\n1,1,1", "did you mean latency"),
        ("speed,bandwidth\n1,1", "1 devices for 2 clients"),
        ("speed,bandwidth,availability\n1,1,0\n1,1,0", "no client would ever be available"),
    ],
)
def test_bad_file_gets_one_line(content, message, tmp_path):
    with pytest.raises(fs.ConfigError, match=rf"^devices.file=.*{message}.*\Z"):
        from_file(tmp_path / "devices.csv", content)


@pytest.mark.slow_except("speed,bandwidth,p99 *")
@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("speed,bandwidth,p99 latency\n1,1,1\n1,1,1", "columns are ignored: 'p99 latency'"),
        ("speed,upload,download,bandwidth\n1,1,1,1\n1,1,1,1", "are ignored: 'bandwidth'"),
        ("speed,BANDWIDTH (MBPS)\n1,1\n1,1", "MBPS is read as bits"),
        ("speed,bandwidth\n1,1\n#2,2\n1,1", "line 3 starts with #"),
        ("client,speed,bandwidth\nb,1,1\na,1,1", "client i gets row i"),
    ],
)
def test_whatever_is_not_understood_is_stored_as_a_warning(content, message, tmp_path):
    (tmp_path / "d.csv").write_text(content)
    keys = {"devices.name": "csv", "devices.file": str(tmp_path / "d.csv"), "rounds": 1}
    assert message in "; ".join(execute(config(clients=2, **keys)).warnings)


@pytest.mark.slow_except("2-names0")
@pytest.mark.parametrize("names", [["north", "east", "harbour"], [30, 7, 12]])
@pytest.mark.parametrize("clients", [3, 2])
def test_natural_clients_get_the_row_with_their_id(names, clients, tmp_path):
    sizes = [40, 20, 10]
    table = pd.DataFrame({"client": np.repeat(names, sizes), "a": np.arange(70) / 70})
    table = table.assign(label=np.arange(70) % 2, split="train")
    pd.concat([table, table[:4].assign(split="test")]).to_csv(tmp_path / "t.csv", index=False)
    rows = [f"{str(name).title()},{size},1\n" for name, size in zip(names, sizes, strict=True)]
    keys = {"data.name": str(tmp_path / "t.csv"), "data.partition": "natural", "rounds": 1}
    keys |= {"data.clients": clients, "backbone.name": "linear", "cpus_per_worker": 1}
    header = "client,speed,bandwidth\n"
    session = execute(from_file(tmp_path / "d.csv", header + "".join(rows), **keys))
    speeds = session.clock.fleet.devices(np.arange(clients)).speed
    np.testing.assert_allclose(speeds / 1e9, session.client_stats["samples"])
    if clients == 3:
        with pytest.raises(fs.ConfigError, match=f"no row has the ID '{names[2]}'"):
            fs.run(from_file(tmp_path / "e.csv", header + "".join(rows[:2]) + "99,1,1", **keys))


def test_run_id_follows_the_content_and_stored_runs_outlive_the_file(tmp_path):
    run = from_file(tmp_path / "a.csv", PLAIN)
    assert from_file(tmp_path / "b.csv", PLAIN).run_id == run.run_id
    assert from_file(tmp_path / "a.csv", PLAIN.replace("3", "4")).run_id != run.run_id
    (tmp_path / "a.csv").unlink()
    assert from_json(run.json_text()).run_id == run.run_id


@pytest.mark.parametrize(
    ("key", "value", "message"),
    [
        ("speed", -1, "greater than 0"),
        ("availability", 0, "no client would ever be available"),
        ("deadline", 0.01, "no client can meet it"),
        ("late", "partial", "no devices.deadline"),
    ],
)
def test_bad_setting_gets_one_line(key, value, message):
    with pytest.raises(fs.ConfigError, match=rf"^devices.{key}={value}: .*{message}.*\Z"):
        fs.preset("fedavg", **{f"devices.{key}": value})


class FewOnline(fs.Devices):
    online: int = 0
    speed: float = 1

    def device(self, client, rng):
        return fs.Device(self.speed, 1, 1, availability=client < self.online)


@pytest.mark.parametrize(
    ("method", "devices", "message"),
    [
        ("fedavg", FewOnline(), "no client is ever available"),
        ("fedavg", FewOnline(speed=-1), "client 0: the simulated device's speed is -1"),
        ("fedavg", FewOnline(speed=1e12), "if that is in FLOP/s, write 1000"),
        ("dpsgd", FewOnline(online=2), "client 2 is never available"),
        ("fedbuff", FewOnline(online=2), "too few clients"),
    ],
)
def test_impossible_custom_devices_end_the_run(method, devices, message):
    with pytest.raises(fs.ConfigError, match=message):
        execute(config(method, devices=devices))


def test_lognormal_settings_are_the_median_and_the_spread():
    run = fs.preset("fedbuff", **{"devices.speed": 4, "devices.bandwidth_sigma": 1})
    devices = Fleet(run, np.ones(2000)).devices(np.arange(2000))
    logs = np.log([devices.speed / 4e9, devices.upload / 1.25e6])
    np.testing.assert_allclose([*logs.mean(1), *logs.std(1)], [0, 0, 0.5, 1], atol=0.06)


@pytest.mark.parametrize(
    "title",
    ["upload_time", "uplink_latency", "Download delay", "up time", "GPU latency (ms)"],
)
def test_a_duration_is_no_rate_and_its_runs_get_new_ids(title, tmp_path):
    run = from_file(tmp_path / "d.csv", f"speed,bandwidth,{title}\n5,100,1\n5,100,1")
    assert run.devices.device(0, None) == fs.Device(5, 100, 100)
    assert f"ignored: '{title}'" in run.devices._warnings(run, None)[0]
    assert run.devices.correction

    stored = json.loads(run.json_text())
    stored["devices"]["code"] = ""
    released = from_json(json.dumps(stored))
    assert released.devices.device(0, None) != fs.Device(5, 100, 100)
    assert released.run_id != run.run_id == from_json(run.json_text()).run_id


@pytest.mark.parametrize("header", ["compute_time,bandwidth", "speed,upload time (s)"])
def test_a_duration_cannot_replace_a_rate(header, tmp_path):
    with pytest.raises(fs.ConfigError, match=r"is missing .* instead of durations"):
        from_file(tmp_path / "d.csv", f"{header}\n1,1\n1,1")


@pytest.mark.parametrize("title", ["compute_time", "ping time", "upload latency (ms)", "up rate"])
def test_files_that_were_read_correctly_keep_their_ids(title, tmp_path):
    run = from_file(tmp_path / "d.csv", f"speed,bandwidth,{title}\n5,100,1\n5,100,1")
    assert not run.replace({"backbone.name": "linear"}).devices.correction


@pytest.mark.parametrize(
    ("header", "title", "renamed"),
    [
        ("FLOPS(peak),bandwidth", "FLOPS(peak)", "speed (FLOPS)"),
        ("speed,DL_bitrate (kbps),upload", "DL_bitrate (kbps)", "download (kbps)"),
    ],
)
def test_an_unknown_title_gets_a_replacement_that_keeps_its_unit(header, title, renamed, tmp_path):
    rows = "\n".join([",".join("1" for _ in header.split(","))] * 2)
    with pytest.raises(fs.ConfigError) as refusal:
        from_file(tmp_path / "d.csv", f"{header}\n{rows}")
    assert str(refusal.value).endswith(f"call it '{renamed}'")
    run = from_file(tmp_path / "e.csv", f"{header.replace(title, renamed)}\n{rows}")
    assert run.devices.device(0, None)[:3] in [(1e-9, 1, 1), (1, 1, 1e-3)]


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("score,bandwidth\n1,1\n1,1", r"'speed' in GFLOP/s, .* in Mbit/s"),
        ("speed,bandwidth,availability\n1,1,90\n1,1,40", r"percentage; add \(%\)"),
    ],
)
def test_a_refusal_names_the_unit(content, message, tmp_path):
    with pytest.raises(fs.ConfigError, match=message):
        from_file(tmp_path / "d.csv", content)


@pytest.mark.parametrize(
    ("header", "row", "message"),
    [
        ("speed,bandwidth", "1e11,10", r"speed of 1e11 has no unit.*\(FLOP/s\).*\(GFLOP/s\)"),
        ("speed,bandwidth", "1,2e7", r"bandwidth of 2e7 has no unit.*\(bit/s\).*\(Mbit/s\)"),
        ("speed,upload,download", "1,5,45000", "download of 45000 has no unit"),
        ("speed,bandwidth,latency", "1,1,30", r"latency of 30 has no unit.*\(ms\).*\(s\)"),
        ("speed,bandwidth,ping", "1,1,30", "round trip of 30 has no unit"),
    ],
)
def test_an_implausible_value_without_a_unit_is_refused(header, row, message, tmp_path):
    content = f"{header}\n{row}\n{row}"
    with pytest.raises(fs.ConfigError, match=f"line 2: a {message}"):
        from_file(tmp_path / "d.csv", content)
    with stored_runs.restoring():  # A stored run with such a file still opens.
        from_file(tmp_path / "d.csv", content)


@pytest.mark.parametrize(
    ("header", "row", "expected"),
    [
        ("speed (FLOP/s),bandwidth (bit/s)", "1e11,2e7", (100, 20, 20, 0, 1)),
        ("speed (GFLOP/s),bandwidth (Mbit/s)", "1e11,2e7", (1e11, 2e7, 2e7, 0, 1)),
        ("speed,bandwidth,latency", "2e6,10000,0.3", (2e6, 1e4, 1e4, 0.3, 1)),
        ("speed,bandwidth,latency", "1,100 Gbit/s,30 s", (1, 1e5, 1e5, 30, 1)),
        ("speed,bandwidth,latency (s)", "1,1,30", (1, 1, 1, 30, 1)),
        ("speed,bandwidth,latency (ms)", "1,1,30", (1, 1, 1, 0.03, 1)),
    ],
)
def test_plausible_values_and_stated_units_are_accepted(header, row, expected, tmp_path):
    run = from_file(tmp_path / "d.csv", f"{header}\n{row}\n{row}")
    assert run.devices.device(0, None) == pytest.approx(expected)
    assert not run.devices._warnings(run, None)


@pytest.mark.parametrize(
    ("key", "value", "converted"),
    [("speed", 1e12, 1000), ("download", 1e7, 10), ("server_bandwidth", 1e9, 1000)],
)
def test_a_setting_in_flops_or_bits_is_refused(key, value, converted):
    def configure(rate):
        return fs.preset("fedavg", **{"devices.name": "uniform", f"devices.{key}": rate})

    with pytest.raises(fs.ConfigError, match=f"devices.{key}=.*write {converted}, .*write 1e20"):
        configure(value)
    for remedy in (converted, 1e20):
        assert getattr(configure(remedy).devices, key) == remedy
    with stored_runs.restoring():
        configure(value)
