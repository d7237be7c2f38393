"""DDP on tar shards: each rank streams, shuffles and batches its own shards with webdataset."""

import torch
import torch.distributed as dist
import torch.nn.functional as F
import webdataset as wds
from record import Record
from torch.nn.parallel import DistributedDataParallel
from vectors import make_classifier, make_dataset

dist.init_process_group("gloo")
if dist.get_rank() == 0:
    with wds.ShardWriter("shard-%d.tar", maxcount=48, verbose=0) as writer:
        for index, (x, y) in enumerate(make_dataset()):
            writer.write({"__key__": f"{index:04d}", "npy": x.numpy(), "cls": int(y)})
dist.barrier()

data = (
    wds.WebDataset("shard-{0..3}.tar", shardshuffle=False, nodesplitter=wds.split_by_node)
    .compose(wds.detshuffle(32, initial=16, seed=0))
    .decode()
    .to_tuple("npy", "cls")
    .batched(8)
)
loader = wds.WebLoader(data, batch_size=None, num_workers=1)
net = make_classifier()
record = Record(net, net[2])
model = DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for _ in range(3):
    for x, y in loader:
        optimizer.zero_grad()
        loss = F.cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()
    record.log(loss=loss)
record.save()
dist.destroy_process_group()
