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
    "core": "policy.config compression.config checkpoint.config embedding.config telemetry.config",
    "policy": "",
    "kernels": "",
    "transport": "",
    "launch": "",
    "protocol": "kernels compression.spec compression.accumulator embedding.table_spec",
    "exchange": "kernels policy transport compression",
    "comm": "transport exchange",
    "compression": "kernels policy protocol comm.channel exchange.devices telemetry.event_log worker.client"
    " worker.link_monitor torch.arrays torch.devices",
    "coordinator": "policy protocol comm.channel telemetry compression.rules compression.spec",
    "telemetry": "protocol comm.channel policy.config coordinator.batch_sizes checkpoint.hdf5_file",
    "worker": "kernels policy protocol transport.base transport.link exchange comm.channel compression telemetry"
    " coordinator.costs embedding.table_spec checkpoint.client",
    "server": "kernels policy protocol comm.channel compression telemetry coordinator.service checkpoint.feature"
    " embedding.feature",
    "torch": "root kernels policy protocol exchange compression worker embedding checkpoint.script_state"
    " telemetry.config",
    "checkpoint": "kernels protocol comm.channel coordinator worker server torch embedding.modules",
    "embedding": "kernels policy.config protocol comm.channel compression worker server torch checkpoint.hooks"
    " checkpoint.reader",
    "runtime": "kernels policy transport comm launch telemetry worker server torch checkpoint",
    "ddp": "root policy.partition policy.dealing protocol worker torch runtime.process runtime.failures"
    " runtime.interpreter runtime.process_groups launch.programs",
    "integrations": "ddp torch.autograd launch.environment runtime.process",
    "forecast": "policy compression.rules compression.spec coordinator.cluster_facts coordinator.stalls telemetry",
    "demo": "torch worker.job",
    "cli": "root kernels protocol transport comm launch telemetry worker runtime checkpoint embedding demo ddp"
    " torch.rng forecast",
    "root": "runtime worker.job torch.hdf5",
    "__main__": "cli",
}
"""What each package may import besides itself, ``EVERYWHERE`` and the standard library."""

LIBRARIES = {
    "mpi4py": "transport",
    "torch": "torch ddp integrations demo embedding.base embedding.modules embedding.specs embedding.staging"
    " embedding.tables embedding.weight compression.device_encoder compression.device_replies"
    " checkpoint.script_state checkpoint.export",
    "h5py": "checkpoint.hdf5_file telemetry.step_tables torch.hdf5_checks torch.hdf5_samples",
    "cupy": "kernels.gpu",
    "numpy": "policy kernels transport protocol exchange comm compression telemetry worker server torch checkpoint"
    " embedding demo ddp forecast",
    "msgspec": "core transport protocol exchange telemetry worker server checkpoint embedding runtime cli ddp.packing",
    "safetensors": "checkpoint.export",
    "threadpoolctl": "torch.devices",
    "accelerate": "integrations.accelerate",
    "transformers": "integrations.transformers",
    "lightning": "integrations.lightning",
    "tomli": "core.settings_file",
    "matplotlib": "telemetry.figures",
    "textual": "telemetry.top",
    "rich": "telemetry.top",
    "tensorboard": "telemetry.tensorboard",
    "prometheus_client": "telemetry.prometheus",
}
"""Who may import each library."""

FEATURES = ("checkpoint", "embedding")
DENSE = ("policy", "protocol", "exchange", "comm", "compression", "coordinator", "worker", "server", "torch")
ASSEMBLY = ("server.assembly", "torch.assembly", "worker.job", "torch.__init__")
"""The only modules of dense training that may import a feature, other than its ``FEATURE_DATA``."""
FEATURE_DATA = ("embedding.table_spec",)

GATED = """
    errors core.units core.config core.fields core.cluster core.plan policy
    protocol.control protocol.control_base protocol.control_wire protocol.batch_messages protocol.messages
    protocol.order_messages protocol.group_runs
    compression.config compression.registry compression.spec compression.choice compression.limits compression.rules
    compression.link_codecs telemetry.config
    coordinator.batch_sizes coordinator.batches coordinator.cluster_facts coordinator.consistency coordinator.costs
    coordinator.divergence_monitor coordinator.lead_tracker coordinator.links coordinator.orders coordinator.position
    coordinator.assignments coordinator.pauses coordinator.merge_waits
    coordinator.backlog coordinator.plans coordinator.step_history
    coordinator.regrouping coordinator.router coordinator.speeds coordinator.stalls coordinator.state_machine
    worker.epoch worker.state_machine server.actions server.arrivals server.key_state server.shard_state
    server.state_machine checkpoint.config checkpoint.messages
    embedding.config embedding.table_spec embedding.partition embedding.protocol
""".split()  # noqa: SIM905
"""Pure modules that unit tests alone must cover."""
PURE = (
    *GATED,
    *("core", "protocol", "launch", "telemetry.diagnosis", "exchange.plan", "exchange.planner"),
    *("worker.step_state", "worker.step_agreement", "worker.buckets"),
    *("checkpoint.state_machine", "checkpoint.schedule", "checkpoint.actions"),
)
"""Modules that load no ``HEAVY`` library, even through other modules."""

if __name__ == "__main__":
    paths = (PACKAGE.joinpath(*name.split(".")) for name in GATED)
    print(",".join(f"{path}/*" if path.is_dir() else f"{path}.py" for path in paths))
