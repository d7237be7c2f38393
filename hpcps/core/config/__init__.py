"""The settings of a run, as frozen dataclasses that validate themselves. `hpcps.core.settings` fills them in."""

from hpcps.core.config.checkpoint import LAUNCH_VARIABLE, REQUEUE, CheckpointConfig
from hpcps.core.config.compression import CompressionConfig
from hpcps.core.config.log import DEFAULT_DIR, GRADIENT_SAMPLES, NUM_COMPARED_STEPS, LogConfig
from hpcps.core.config.policies import (
    CapacityConfig,
    GroupingConfig,
    GuardConfig,
    MergeConfig,
    PartitionConfig,
    RoutingConfig,
    StalenessConfig,
    WindowConfig,
)
from hpcps.core.config.run import (
    MAX_LEASE_STEPS,
    MAX_PERIOD,
    CommConfig,
    DataConfig,
    EmulateConfig,
    RunConfig,
    SpeedChange,
)
from hpcps.core.config.tables import TablesConfig

__all__ = [
    "CapacityConfig",
    "CheckpointConfig",
    "CommConfig",
    "CompressionConfig",
    "DEFAULT_DIR",
    "DataConfig",
    "EmulateConfig",
    "GRADIENT_SAMPLES",
    "GroupingConfig",
    "GuardConfig",
    "LAUNCH_VARIABLE",
    "LogConfig",
    "MAX_PERIOD",
    "MAX_LEASE_STEPS",
    "MergeConfig",
    "NUM_COMPARED_STEPS",
    "PartitionConfig",
    "REQUEUE",
    "RoutingConfig",
    "RunConfig",
    "SpeedChange",
    "StalenessConfig",
    "TablesConfig",
    "WindowConfig",
]
