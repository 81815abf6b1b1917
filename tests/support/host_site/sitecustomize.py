"""Keep Ray on the test hosts from addressing a public DNS server or cloud metadata services."""

import os
import sys
from importlib.machinery import PathFinder

STUBS = {
    "ray._common.network_utils": {
        "node_ip_address_from_perspective": lambda address=None: os.environ["HOST_ADDRESS"]
    },
    "ray._common.usage.usage_lib": {"get_cloud_from_metadata_requests": lambda: "unknown"},
}


class StubAfterImport:
    @staticmethod
    def find_spec(name, path=None, target=None):
        if name not in STUBS:
            return None
        spec = PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def execute_and_stub(module):
            execute(module)
            assert STUBS[name].keys() <= vars(module).keys(), "Ray has renamed this function"
            vars(module).update(STUBS[name])

        spec.loader.exec_module = execute_and_stub
        return spec


sys.meta_path.insert(0, StubAfterImport)
