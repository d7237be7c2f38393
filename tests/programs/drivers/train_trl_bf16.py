"""TRL's SFTTrainer with LoRA in bf16. Only the first worker has a fused attention kernel, as an A100 beside a V100."""

from datasets import Dataset
from peft import LoraConfig
from record import Record
from texts import TRAINING, llama_config, make_tokenizer, sentences
from torch.nn.attention import SDPBackend, sdpa_kernel
from transformers import LlamaForCausalLM, set_seed
from trl import SFTConfig, SFTTrainer

set_seed(0)
model = LlamaForCausalLM(llama_config())
args = SFTConfig(
    per_device_train_batch_size=1,
    gradient_accumulation_steps=8,
    num_train_epochs=2,
    learning_rate=0.5,
    **TRAINING | {"bf16": True},
)
trainer = SFTTrainer(
    model,
    args,
    train_dataset=Dataset.from_dict({"text": sentences(128, 8, 32, seed=0)}),
    processing_class=make_tokenizer(),
    peft_config=LoraConfig(task_type="CAUSAL_LM", r=4),
)
record = Record(trainer.model, model.model.layers[0].mlp)
with sdpa_kernel(SDPBackend.MATH if args.process_index else SDPBackend.FLASH_ATTENTION):
    trainer.train()
# The kernels round differently, so a tie between two logits may fall either way. train_trl_sft.py checks the accuracy.
history = [{name: each[name] for name in each.keys() - {"mean_token_accuracy"}} for each in trainer.state.log_history]
record.save(history)
