"""MACE on energies and forces, with its loader, loss, training step and moving average.

ASE writes and reads the molecules. If it finds mpi4py imported, it does both collectively over COMM_WORLD.
"""

import ase.io
import mace  # noqa: F401  # before e3nn, whose constants load only with a variable that mace sets
import numpy as np
import torch
import torch.distributed as dist
from ase.build import molecule
from ase.calculators.emt import EMT
from e3nn import o3
from mace import data, modules, tools
from mace.tools.train import take_step
from record import Record
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DistributedSampler
from torch_ema import ExponentialMovingAverage

CUTOFF = 3.0

dist.init_process_group("gloo")
if dist.get_rank() == 0:
    molecules = [molecule(("H2O", "H2O2", "OH")[index % 3]) for index in range(96)]
    for index, atoms in enumerate(molecules):
        atoms.rattle(0.05, seed=index)
        atoms.info["REF_energy"] = EMT().get_potential_energy(atoms)
        atoms.arrays["REF_forces"] = EMT().get_forces(atoms)
    ase.io.write("train.xyz", molecules)
dist.barrier()

torch.set_default_dtype(torch.float64)
elements = tools.AtomicNumberTable([1, 8])
keys = data.KeySpecification(info_keys={"energy": "REF_energy"}, arrays_keys={"forces": "REF_forces"})
dataset = [
    data.AtomicData.from_config(data.config_from_atoms(atoms, keys), z_table=elements, cutoff=CUTOFF)
    for atoms in ase.io.read("train.xyz", ":")
]
sampler = DistributedSampler(dataset)
loader = tools.torch_geometric.dataloader.DataLoader(dataset, batch_size=4, sampler=sampler)

torch.manual_seed(0)
block = modules.interaction_classes["RealAgnosticResidualInteractionBlock"]
net = modules.MACE(
    r_max=CUTOFF,
    num_bessel=4,
    num_polynomial_cutoff=5,
    max_ell=1,
    interaction_cls=block,
    interaction_cls_first=block,
    num_interactions=2,
    num_elements=len(elements),
    hidden_irreps=o3.Irreps("4x0e"),
    MLP_irreps=o3.Irreps("4x0e"),
    atomic_energies=np.zeros(len(elements)),
    avg_num_neighbors=2.0,
    atomic_numbers=elements.zs,
    correlation=2,
    gate=torch.nn.functional.silu,
    radial_MLP=[8],
)
record = Record(net, net, output_key="energy")
model = DistributedDataParallel(net)
criterion = modules.WeightedEnergyForcesLoss(energy_weight=1.0, forces_weight=1.0)
optimizer = torch.optim.SGD(model.parameters(), lr=0.005)
average = ExponentialMovingAverage(model.parameters(), decay=0.9)
outputs = {"forces": True, "virials": False, "stress": False}
for epoch in range(3):
    sampler.set_epoch(epoch)
    for batch in loader:
        loss, _ = take_step(model, criterion, batch, optimizer, average, outputs, 100.0, torch.device("cpu"))
    record.log(loss=loss)
average.copy_to()
record.save()
dist.destroy_process_group()
