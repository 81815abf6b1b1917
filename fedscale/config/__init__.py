"""Run configuration: presets, settings, validation, run IDs and loading of custom components.

This package imports the component definitions, but neither PyTorch nor Ray.
"""

from fedscale.core.lazy import quick_imports

with quick_imports():
    from fedscale.config.overrides import parse_overrides
    from fedscale.config.presets import preset, scales
    from fedscale.config.recorded import from_json
    from fedscale.config.run import RunConfig, build, check_key
    from fedscale.config.settings import ConfigError, gpu_share
    from fedscale.config.slots import BASES, fill_slot
    from fedscale.core.keys import LAYOUT_KEYS

__all__ = [
    "BASES",
    "LAYOUT_KEYS",
    "ConfigError",
    "RunConfig",
    "build",
    "check_key",
    "fill_slot",
    "from_json",
    "gpu_share",
    "parse_overrides",
    "preset",
    "scales",
]
