"""The rules of the architecture as data. Run as a script, it prints the files that the coverage gate counts.

A name stands for a module below ``hpcps``, or for a package with all its modules.
"""

from __future__ import annotations

from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[2] / "hpcps"
HEAVY = ("mpi4py", "torch", "cupy", "h5py")

EVERYWHERE = ("errors", "core")
MAY_IMPORT = {
    "errors": "",
    "core": "",
    "kernels": "",
    "policy": "",
    "transport": "",
    "launch": "",
    "files": "kernels",
    "telemetry": "files",
    "compression": "kernels",
    "protocol": "kernels compression.accumulator",
    "exchange": "kernels policy transport compression",
    "comm": "policy transport telemetry.event_log protocol exchange",
    "coordinator": "policy telemetry compression.rules protocol comm.channel comm.tracing",
    "worker": "kernels policy transport.base transport.link telemetry compression protocol exchange"
    " comm.channel comm.link_probes comm.tracing",
    "server": "kernels policy telemetry compression protocol comm.channel comm.tracing coordinator.service"
    " coordinator.progress_meter",
    "datasets": "kernels",
    "engine": "kernels policy compression protocol worker",
    "checkpoint": "kernels files protocol comm.channel coordinator worker server engine.device engine.state"
    " engine.server engine.model engine.reduce engine.gradient engine.update engine.step",
    "embedding": "kernels policy compression protocol comm.channel worker server engine.intercept engine.device"
    " engine.nested engine.gradient engine.step checkpoint.reader checkpoint.saved_table"
    " checkpoint.keyed_rows checkpoint.sorted_rows",
    "forecast": "policy telemetry compression.rules coordinator.cluster_facts",
    "runtime": "kernels policy transport launch telemetry comm coordinator.progress_meter worker server"
    " engine.intercept engine.device engine.server engine.model engine.gradient engine.update engine.step"
    " engine.metrics checkpoint embedding",
    "root": "datasets.hdf5 runtime",
    "torch": "kernels policy protocol worker datasets engine embedding.convert embedding.modules runtime.job"
    " runtime.models root",
    "ddp": "policy.dealing exchange.planner comm.channel launch.programs protocol"
    " worker engine runtime.job runtime.process"
    " runtime.failures runtime.interpreter runtime.process_groups root",
    "integrations": "launch.environment engine.intercept runtime.process ddp",
    "demo": "runtime.job torch",
    "cli": "kernels transport launch telemetry protocol comm worker engine.device.rng checkpoint forecast runtime root"
    " ddp demo",
    "__main__": "cli",
}
"""The packages from the bottom up, and what each may import besides itself, ``EVERYWHERE`` and the standard library."""

ENGINE = "nested intercept device state metrics sharded server model reduce loss gradient update step".split()  # noqa: SIM905
"""The parts of ``engine``, from the bottom up."""

LIBRARIES = {
    "mpi4py": "transport",
    "torch": "checkpoint.keyed_rows checkpoint.export_file"
    " checkpoint.warm_start checkpoint.start_source checkpoint.increments checkpoint.hyperparameters"
    " datasets engine torch ddp integrations demo embedding.modules embedding.specs"
    " embedding.lookups"
    " embedding.tables embedding.weight embedding.contents embedding.state"
    " embedding.convert checkpoint.script_state checkpoint.export runtime.features runtime.job runtime.models",
    "h5py": "files.hdf5_file telemetry.event_log datasets.hdf5.checks datasets.hdf5.samples",
    "pyarrow": "datasets.files.cells datasets.files.dataset datasets.files.index datasets.files.source"
    " datasets.files.parquet datasets.files.reader datasets.files.table datasets.files.text",
    "cupy": "kernels.gpu",
    "numpy": "policy kernels transport files protocol exchange comm compression telemetry worker server engine"
    " datasets torch checkpoint embedding demo ddp forecast coordinator",
    "msgspec": "core transport comm protocol exchange telemetry worker server checkpoint embedding runtime cli"
    " coordinator datasets engine torch ddp",
    "safetensors": "checkpoint.export_file",
    "threadpoolctl": "engine.device.devices",
    "accelerate": "integrations.accelerate",
    "transformers": "integrations.transformers",
    "lightning": "integrations.lightning",
    "tomli": "core.settings",
    "matplotlib": "telemetry.report",
    "textual": "telemetry.top",
    "rich": "telemetry.top",
    "tensorboard": "telemetry.displays",
    "wandb": "telemetry.displays",
    "mlflow": "telemetry.displays",
    "prometheus_client": "telemetry.displays",
}
"""Who may import each library."""

FEATURES = ("checkpoint.feature", "checkpoint.script_state", "embedding")
"""What plugs into a server or a step. The layers below cannot import it, and of the runtime only ``WIRING`` may."""
WIRING = "runtime.features"

GATED = """
    errors core.units core.config core.setting_values core.cluster core.layout core.codecs core.decay policy
    protocol.control protocol.control_base protocol.control_wire protocol.batch_messages protocol.messages
    protocol.order_messages
    compression.rules
    coordinator.batch_sizes coordinator.batches coordinator.cluster_facts coordinator.consistency
    coordinator.lead_tracker coordinator.plan_length coordinator.position
    coordinator.pauses coordinator.balancing
    coordinator.regrouping coordinator.router coordinator.speeds coordinator.state_machine
    worker.epoch worker.state_machine server.actions server.arrivals server.shard_state
    server.state_machine checkpoint.messages
    protocol.table_spec embedding.partition embedding.protocol
""".split()  # noqa: SIM905
"""Pure modules that unit tests alone must cover."""
PURE = (
    *GATED,
    *("core", "protocol", "launch", "telemetry.diagnosis", "exchange.plan", "exchange.planner"),
    *("worker.step_state", "worker.step_agreement", "worker.buckets"),
    "checkpoint.schedule",
)
"""Modules that load no ``HEAVY`` library, even through other modules."""

if __name__ == "__main__":
    paths = (PACKAGE.joinpath(*name.split(".")) for name in GATED)
    print(",".join(f"{path}/*" if path.is_dir() else f"{path}.py" for path in paths))
