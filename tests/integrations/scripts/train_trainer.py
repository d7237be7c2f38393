import common
import torch
import transformers
from transformers import Trainer

if common.USES_ADAPTER:
    from hpcps.integrations.transformers import Trainer


def gpt2():
    """Its loss is a sum over the token count of all ranks."""
    rates = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0.0)
    sizes = {"vocab_size": 30, "n_positions": 8, "n_embd": 16, "n_layer": 1, "n_head": 2}
    return transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, **rates, bos_token_id=0, eos_token_id=0))


def bert():
    """It accepts num_items_in_batch, and ignores it."""
    rates = dict.fromkeys(("hidden_dropout_prob", "attention_probs_dropout_prob"), 0.0)
    sizes = {"vocab_size": 30, "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    return transformers.BertForSequenceClassification(transformers.BertConfig(**sizes, **rates, intermediate_size=16))


class OwnLoss(Trainer):
    """Divides by that count without passing it to the model."""

    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        logits = model(input_ids=inputs["input_ids"]).logits.flatten(0, 1)
        loss = torch.nn.functional.cross_entropy(logits, inputs["labels"].flatten(), reduction="sum")
        return loss / num_items_in_batch


class CountsBatches(transformers.TrainerCallback):
    def __init__(self, trainer):
        self.trainer = trainer

    def on_step_end(self, args, state, control, train_dataloader, **_):
        if state.global_step == 4:
            assert len(self.trainer.get_train_dataloader()) == len(train_dataloader)


def train(make_model, kind=Trainer, resume=None, saves=False):
    torch.manual_seed(0)
    tokens = torch.randint(1, 30, (300, 8))
    labels = tokens[:, 0] % 2 if make_model is bert else tokens.masked_fill(tokens > tokens[:, :1] + 8, -100)
    model = make_model()
    sizes.clear()
    common.count_rows(model.get_input_embeddings(), sizes)
    arguments = transformers.TrainingArguments(
        "checkpoints",
        use_cpu=True,
        ddp_backend="gloo",
        per_device_train_batch_size=common.BATCH,
        gradient_accumulation_steps=common.ACCUMULATE,
        max_grad_norm=common.MAX_NORM,
        num_train_epochs=common.EPOCHS,
        dataloader_num_workers=common.loader_workers(),
        save_steps=2,
        logging_steps=2,  # divides the number of steps: the loss after the last log is local to a rank
        save_strategy="steps" if saves else "no",
        disable_tqdm=True,
        report_to=[],
        include_num_input_tokens_seen="all",
    )
    dataset = [{"input_ids": each, "labels": label} for each, label in zip(tokens, labels, strict=True)]
    optimizer = common.make_optimizer(model)
    by_count = {"micro_batches": True} if common.USES_ADAPTER and kind is Trainer else {}
    trainer = kind(model=model, args=arguments, train_dataset=dataset, optimizers=(optimizer, None), **by_count)
    trainer.add_callback(CountsBatches(trainer))
    scaler = trainer.accelerator.scaler = common.make_scaler()
    trainer.accelerator.unscale_gradients = lambda: scaler.unscale_(optimizer)  # it would do so only with fp16
    loss = trainer.train(resume_from_checkpoint=resume).training_loss
    counts.append(len(sizes))
    logged.append([loss, trainer.state.num_input_tokens_seen, trainer.state.total_flos / 1e9, trainer.state.epoch])
    return common.flat(model)


sizes, counts, logged = [], [], []
common.save(
    whole=train(gpt2, saves=True),
    resumed=train(gpt2, resume="checkpoints/checkpoint-2"),
    classifier=train(bert),
    logged=torch.tensor(logged[:1]),
    own_loss=train(gpt2, OwnLoss),
    counts=counts,
    sizes=sizes,
)
