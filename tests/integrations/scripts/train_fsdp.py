"""FSDP2 by hand, through accelerate and through the Trainer. Each accumulates and clips its gradients."""

import itertools

import common
import torch
import torch.distributed as dist
import transformers
from accelerate import Accelerator, DistributedType, FullyShardedDataParallelPlugin
from accelerate.state import AcceleratorState, PartialState
from torch.distributed.fsdp import fully_shard
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, DistributedSampler
from transformers import Trainer

if common.USES_ADAPTER:
    from hpcps.integrations.accelerate import Accelerator
    from hpcps.integrations.ddp import balance, weighted
    from hpcps.integrations.transformers import Trainer

NUM_EPOCHS = 4
"""Of the later models, whose rows move only after the workers' next agreement."""


def allow_fsdp_on_the_cpu():
    """accelerate ignores its FSDP plugin without a GPU, although torch supports that."""
    original = AcceleratorState.__init__

    def init(state, *args, fsdp_plugin=None, **kwargs):
        original(state, *args, **kwargs)
        if fsdp_plugin is not None:
            state.fsdp_plugin = fsdp_plugin
            state.distributed_type = DistributedType.FSDP
            PartialState._shared_state["distributed_type"] = DistributedType.FSDP

    AcceleratorState.__init__ = init


def whole(model):
    return torch.cat([param.detach().full_tensor().flatten() for param in model.parameters()])


def by_hand(name, prepare=lambda model: model):
    model = common.make_model()
    common.count_rows(model[0], sizes[name])
    for module in (model[0], model[2], model):
        fully_shard(module)
    prepared = prepare(model)
    optimizer = common.make_optimizer(model)
    dataset = common.make_dataset()
    loader = DataLoader(dataset, common.BATCH, sampler=DistributedSampler(dataset))
    loader = balance(loader, model) if common.USES_ADAPTER else loader
    for step, (x, y) in enumerate(itertools.chain(loader, loader), 1):
        syncs = step % common.ACCUMULATE == 0
        model.set_requires_gradient_sync(syncs)
        loss = cross_entropy(prepared(x), y) / common.ACCUMULATE
        (weighted(loss) if common.USES_ADAPTER else loss).backward()
        if syncs:
            torch.nn.utils.clip_grad_norm_(model.parameters(), common.MAX_NORM)
            optimizer.step()
            optimizer.zero_grad()
    assert not torch._C._len_torch_dispatch_stack(), "a dispatch mode would slow down every operator"
    return whole(model)


def with_accelerate():
    plugin = FullyShardedDataParallelPlugin(fsdp_version=2, auto_wrap_policy="size_based_wrap", min_num_params=20)
    accelerator = Accelerator(cpu=True, fsdp_plugin=plugin, gradient_accumulation_steps=4)
    model = common.make_model()
    common.count_rows(model[0], sizes["accelerate"])
    loader = DataLoader(common.make_dataset(), common.BATCH)
    model, optimizer, loader = accelerator.prepare(model, common.make_optimizer(model), loader)
    labels = []
    for x, y in itertools.chain(*[loader] * NUM_EPOCHS):
        with accelerator.accumulate(model):
            accelerator.backward(cross_entropy(model(x), y))
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), common.MAX_NORM)
            optimizer.step()
            optimizer.zero_grad()
        labels.append(accelerator.gather_for_metrics(y))
    return torch.cat([whole(model), *labels])


def with_trainer():
    """It accumulates enough that whole micro-batches would move under DDP."""
    torch.manual_seed(0)
    tokens = torch.randint(1, 30, (300, 8))
    labels = tokens.masked_fill(tokens > tokens[:, :1] + 8, -100)
    shape = {"vocab_size": 30, "hidden_size": 12, "intermediate_size": 20, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**shape, num_hidden_layers=2))
    common.count_rows(model.get_input_embeddings(), sizes["trainer"])
    arguments = transformers.TrainingArguments(
        "checkpoints",
        use_cpu=True,
        ddp_backend="gloo",
        fsdp=True,
        fsdp_config={"version": 2, "activation_checkpointing": True},
        per_device_train_batch_size=common.BATCH,
        gradient_accumulation_steps=4,
        max_grad_norm=common.MAX_NORM,
        optim="sgd",
        learning_rate=0.5,
        num_train_epochs=NUM_EPOCHS,
        save_strategy="no",
        disable_tqdm=True,
        report_to=[],
    )
    dataset = [{"input_ids": each, "labels": label} for each, label in zip(tokens, labels, strict=True)]
    Trainer(model=model, args=arguments, train_dataset=dataset).train()
    return whole(model)


allow_fsdp_on_the_cpu()
dist.init_process_group("gloo")
sizes = {"by_hand": [], "compiled": [], "accelerate": [], "trainer": []}
common.save(
    by_hand=by_hand("by_hand"),
    compiled=by_hand("compiled", torch.compile(backend="aot_eager")),
    trainer=with_trainer(),
    accelerate=with_accelerate(),
    sizes=sizes,
)
dist.destroy_process_group()
