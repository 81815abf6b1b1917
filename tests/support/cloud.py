"""A mock of AWS on loopback: moto serves the API, and each instance becomes a local machine.

`python -m tests.support.cloud FOLDER` runs it until its standard input is closed, and must be the
first process of new network and PID namespaces. A machine is preempted when the file `preempt`
appears in its home folder. `FOLDER/instances.json` describes the instances.
"""

import json
import logging
import os
import select
import subprocess
import sys
from pathlib import Path

from tests.support.launcher import create_machine, install_ssh, kill_marked

PORT, REGION = 5000, "us-east-1"
VARIABLES = {
    "AWS_ENDPOINT_URL": f"http://127.0.0.1:{PORT}",
    "AWS_ACCESS_KEY_ID": "dummy",
    "AWS_SECRET_ACCESS_KEY": "dummy",
    "AWS_EC2_METADATA_DISABLED": "true",
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
    "RAY_enable_worker_prestart": "0",
    "RAY_prestart_worker_first_driver": "0",
    "RAY_agent_register_timeout_ms": "300000",
    "RAY_worker_register_timeout_seconds": "300",
    "CUDA_VISIBLE_DEVICES": "99",  # Ray accepts one GPU, which PyTorch does not find.
    "OMP_NUM_THREADS": "1",
}
RAY = f'#!/bin/bash\nexec "{{python}}" -I "{Path(__file__).with_name("cloud_node.py")}" "$@"\n'


def start_api():
    """Start moto with the instance profiles that cluster.yaml asks for; return its EC2 state."""
    import boto3
    from moto.core import DEFAULT_ACCOUNT_ID
    from moto.ec2 import ec2_backends
    from moto.server import ThreadedMotoServer

    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    ThreadedMotoServer("127.0.0.1", PORT, verbose=False).start()
    iam = boto3.client("iam", region_name=REGION)
    for name in ("fedscale-head", "fedscale-worker"):
        iam.create_instance_profile(InstanceProfileName=name)
    return ec2_backends[DEFAULT_ACCOUNT_ID][REGION]


def boot(root, instance):
    address = instance.private_ip
    subprocess.run(["ip", "address", "add", address, "dev", "lo"], check=True)
    create_machine(root, address, ray=RAY)
    (root / address / ".bashrc").touch()
    (root / instance.public_ip).symlink_to(address)
    return {"address": address, "type": instance.instance_type, "state": "running"}


def serve(root):
    assert os.getpid() == 1, "the cloud needs its own namespaces"
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    variables = " ".join(f"{name}={value}" for name, value in VARIABLES.items())
    install_ssh(root, "MACHINE_${machine//./_}", variables)
    ec2, machines = start_api(), {}
    print("ready", flush=True)
    while not select.select([sys.stdin], [], [], 0.2)[0]:
        for instance in ec2.all_instances():
            if instance.id not in machines:
                machines[instance.id] = boot(root, instance)
            machine = machines[instance.id]
            if machine["state"] != "running":
                continue
            if (root / machine["address"] / "preempt").exists():
                ec2.terminate_instances([instance.id])
            if instance.state == "terminated":
                kill_marked("MACHINE_" + machine["address"].replace(".", "_"))
            machine.update(state=instance.state, lifecycle=instance.lifecycle)
        (root / "instances.new").write_text(json.dumps(list(machines.values())))
        (root / "instances.new").rename(root / "instances.json")


if __name__ == "__main__":
    serve(Path(sys.argv[1]))
