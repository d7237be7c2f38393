"""transformers' CLIPModel with a contrastive loss. The negatives are the features of all ranks, with gradients."""

import torch
import torch.distributed as dist
import torch.nn.functional as F
from record import Record
from texts import VOCABULARY, make_tokenizer, sentences
from torch.distributed.nn.functional import all_gather
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler
from transformers import CLIPConfig, CLIPModel

TOWER = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}


def collate(pairs):
    images, captions = zip(*pairs, strict=True)
    text = tokenizer([f"{each} <eos>" for each in captions], padding=True, return_tensors="pt")
    return {"pixel_values": torch.stack(images), "input_ids": text.input_ids, "attention_mask": text.attention_mask}


def scores(own, others):
    return net.logit_scale.exp() * own @ torch.cat(all_gather(others)).T


dist.init_process_group("gloo")
torch.manual_seed(0)
tokenizer = make_tokenizer()
pairs = list(zip(torch.randn(96, 3, 16, 16), sentences(96, 3, 14, seed=0), strict=True))
sampler = DistributedSampler(pairs)
loader = DataLoader(pairs, batch_size=8, sampler=sampler, collate_fn=collate)
text = {**TOWER, "vocab_size": len(VOCABULARY), "pad_token_id": 0, "bos_token_id": None, "eos_token_id": 1}
vision = {**TOWER, "image_size": 16, "patch_size": 4}
net = CLIPModel(CLIPConfig(text_config=text, vision_config=vision, projection_dim=16))
record = Record(net, net.vision_model.encoder.layers[0].mlp)
model = DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), lr=0.002)
for epoch in range(2):
    sampler.set_epoch(epoch)
    for batch in loader:
        outputs = model(**batch)
        per_image = scores(outputs.image_embeds, outputs.text_embeds)
        per_text = scores(outputs.text_embeds, outputs.image_embeds)
        targets = torch.arange(len(per_image)) + dist.get_rank() * len(per_image)
        loss = (F.cross_entropy(per_image, targets) + F.cross_entropy(per_text, targets)) / 2
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        record.log(loss=loss, accuracy=(per_image.argmax(1) == targets).float().mean())
record.save()
dist.destroy_process_group()
