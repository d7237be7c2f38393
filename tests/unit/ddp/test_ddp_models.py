"""Common architectures pass the trial of their loss, whatever their masks, windows and routes."""

import pytest
import torch

from hpcps.ddp.data.loaders import Match
from hpcps.torch.loss.graph import read_terms
from hpcps.torch.loss.initial_check import LossCheck, Objection
from hpcps.torch.trace.op_trace import untraced

TEXT = {"vocab_size": 50, "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "num_attention_heads": 4}
EXPERTS = TEXT | {"num_key_value_heads": 2, "num_local_experts": 4}
MODELS = {
    "llama": ("LlamaForCausalLM", TEXT),
    "bert": ("BertForMaskedLM", TEXT),
    "gpt2": ("GPT2LMHeadModel", TEXT | {"bos_token_id": 0, "eos_token_id": 0}),
    "t5": ("T5ForConditionalGeneration", TEXT | {"d_ff": 48, "decoder_start_token_id": 0}),
    "mixtral": ("MixtralForCausalLM", EXPERTS),
    "mixtral with its auxiliary loss": ("MixtralForCausalLM", EXPERTS | {"output_router_logits": True}),
    "swin": ("SwinForImageClassification", {"embed_dim": 8, "depths": [2, 2], "num_heads": [1, 2], "window_size": 2}),
    "resnet": ("ResNetForImageClassification", {"embedding_size": 8, "hidden_sizes": [8, 16], "depths": [1, 1]}),
}


def make_batch(class_name, size):
    if "Image" in class_name:
        return {"pixel_values": torch.randn(size, 3, 32, 32), "labels": torch.randint(2, (size,))}
    tokens = torch.randint(1, 50, (size, 12))
    mask = torch.arange(12) < torch.randint(4, 13, (size, 1))
    return {"input_ids": tokens, "attention_mask": mask.long(), "labels": tokens.masked_fill(~mask, -100)}


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
def test_only_a_loss_over_the_batch_is_refused(name):
    class_name, options = MODELS[name]
    model_class = getattr(pytest.importorskip("transformers"), class_name)
    torch.manual_seed(0)
    model = model_class(model_class.config_class(**options)).train()
    for size in (4, 8):
        trial = LossCheck(2, checks_terms=True, discount=lambda _: None)
        batch = Match(None, size, True)
        try:
            for _ in range(3):
                inputs = make_batch(class_name, size)
                trial.begin_forward(((), inputs), batch)
                outputs = model(**inputs)
                trial.end_forward(outputs)
                with untraced():
                    trial.rules([outputs.loss], read_terms(outputs.loss), batch)
                outputs.loss.backward()
        finally:
            trial.stop()
        assert trial.objection is (Objection.STATISTIC if "auxiliary" in name else None), size
        assert trial.has_passed or trial.objection
        if name in ("llama", "gpt2", "t5", "resnet"):  # the language models branch on their attention mask
            claims = trial.unverified.take(0)
            assert ["as by a branch" in each for each in claims] == ([] if name == "resnet" else [True])
