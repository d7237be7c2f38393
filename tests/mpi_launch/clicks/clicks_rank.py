"""Runs a converted script unchanged, and then prints how its job has really trained."""

import json
import runpy
import sys

import torch

sys.argv.pop(0)
script = runpy.run_path(sys.argv[0], run_name="__main__")
job = script["job"]
with torch.no_grad():
    ids = {table: torch.arange(table.num_embeddings) for table in script["model"].tables}
    stored = torch.cat([table.rows(own) for table, own in ids.items()])
    received = torch.cat([table(own[:, None]).flatten(1) for table, own in ids.items()])
formats = {"fp32": stored, "fp16": stored.half().float()}
facts = {
    "aucs": job.gather(script["auc"]).tolist(),
    "samples": job.gather(job.num_samples).tolist(),
    "rows": next((name for name, values in formats.items() if torch.equal(values, received)), "other"),
    "dense_codecs": sorted({shard.codec for shard in job.loop.client.route.shards if shard.numel}),
    "num_groups": len(job.loop.client.grouping.groups),
    "period": job.loop.client.grouping.period,
}
if job.is_first:
    print(f"facts {json.dumps(facts)}")
