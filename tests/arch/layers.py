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
    "torch.nested": "",
    "torch.intercept": "torch.nested",
    "torch.hdf5": "",
    "torch.files": "kernels",
    "torch.device": "kernels compression worker",
    "torch.state": "protocol worker torch.intercept torch.device",
    "torch.metrics": "worker torch.intercept torch.state",
    "torch.sharded": "torch.intercept",
    "torch.server": "kernels compression protocol torch.device",
    "torch.model": "kernels protocol worker torch.intercept torch.device torch.state torch.server",
    "torch.reduce": "kernels compression worker torch.device torch.model",
    "torch.loss": "worker torch.intercept torch.device torch.reduce",
    "torch.gradient": "worker torch.intercept torch.device torch.reduce torch.loss",
    "torch.update": "kernels policy compression protocol worker torch.device torch.state torch.server torch.model"
    " torch.reduce torch.intercept torch.gradient",
    "torch.step": "protocol worker torch.nested torch.intercept torch.device torch.model torch.gradient torch.update",
    "checkpoint": "kernels files protocol comm.channel coordinator worker server torch.device torch.state"
    " torch.server torch.model torch.reduce torch.gradient torch.update torch.step",
    "embedding": "kernels policy compression protocol comm.channel worker server torch.intercept torch.device"
    " torch.nested torch.gradient torch.step checkpoint.reader checkpoint.saved_table"
    " checkpoint.keyed_rows checkpoint.sorted_rows",
    "forecast": "policy telemetry compression.rules coordinator.cluster_facts",
    "runtime": "kernels policy transport launch telemetry comm coordinator.progress_meter worker server"
    " torch.intercept torch.device torch.server torch.model torch.gradient torch.update torch.step"
    " torch.metrics checkpoint embedding",
    "torch.data": "policy protocol worker torch.hdf5 torch.device torch.state torch.gradient torch.step"
    " torch.files runtime.job kernels",
    "root": "torch.hdf5 runtime",
    "torch": "embedding.convert embedding.modules runtime.job runtime.models root",
    "ddp": "policy.dealing exchange.planner comm.channel launch.programs protocol"
    " worker torch runtime.job runtime.process"
    " runtime.failures runtime.interpreter runtime.process_groups root",
    "integrations": "launch.environment torch.intercept runtime.process ddp",
    "demo": "runtime.job torch",
    "cli": "kernels transport launch telemetry protocol comm worker torch.device.rng checkpoint forecast runtime root"
    " ddp demo",
    "__main__": "cli",
}
"""The layers from the bottom up, and what each may import besides itself, ``EVERYWHERE`` and the standard library.

``torch`` is the front end, with all its subpackages; each of those is a layer of its own.
"""

LIBRARIES = {
    "mpi4py": "transport",
    "torch": "checkpoint.keyed_rows checkpoint.export_file"
    " checkpoint.warm_start checkpoint.start_source checkpoint.increments checkpoint.hyperparameters"
    " torch ddp integrations demo embedding.modules embedding.specs"
    " embedding.lookups"
    " embedding.tables embedding.weight embedding.contents embedding.state"
    " embedding.convert checkpoint.script_state checkpoint.export runtime.features runtime.job runtime.models",
    "h5py": "files.hdf5_file telemetry.event_log torch.hdf5.checks torch.hdf5.samples",
    "pyarrow": "torch.files.cells torch.files.dataset torch.files.index torch.files.source"
    " torch.files.parquet torch.files.reader torch.files.table torch.files.text",
    "cupy": "kernels.gpu",
    "numpy": "policy kernels transport files protocol exchange comm compression telemetry worker server torch"
    " checkpoint embedding demo ddp forecast coordinator",
    "msgspec": "core transport comm protocol exchange telemetry worker server checkpoint embedding runtime cli"
    " coordinator torch ddp",
    "safetensors": "checkpoint.export_file",
    "threadpoolctl": "torch.device.devices",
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
