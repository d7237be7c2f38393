"""Extractive question answering with a pretrained BERT in an accelerate loop.

The softmax over the positions covers the padding, so a sample's loss depends on the longest text of its batch.
"""

import torch
from accelerate import Accelerator
from accelerate.utils import set_seed
from record import Record
from stories import ENCODER, NO_DROPOUT, stories
from torch.utils.data import DataLoader
from transformers import AutoModelForQuestionAnswering, AutoTokenizer, DataCollatorWithPadding, get_scheduler


def encode(story):
    encoded = tokenizer(f"Where is {story.person}?", story.english)
    start = story.english.index(story.place)
    first, last = (encoded.char_to_token(each, sequence_index=1) for each in (start, start + len(story.place) - 1))
    return {**encoded, "start_positions": first, "end_positions": last}


def make_loader(count, seed, shuffle):
    collate = DataCollatorWithPadding(tokenizer)
    return DataLoader([encode(each) for each in stories(count, seed)], 8, shuffle=shuffle, collate_fn=collate)


accelerator = Accelerator(cpu=True)
set_seed(0)
tokenizer = AutoTokenizer.from_pretrained(ENCODER)
net = AutoModelForQuestionAnswering.from_pretrained(ENCODER, **NO_DROPOUT)
record = Record(net, net.bert.encoder.layer[0].output)
train_loader = make_loader(160, seed=0, shuffle=True)
optimizer = torch.optim.SGD(net.parameters(), lr=0.02)
schedule = get_scheduler("linear", optimizer, 0, len(train_loader))
model, optimizer, train_loader, eval_loader, schedule = accelerator.prepare(
    net, optimizer, train_loader, make_loader(20, seed=1, shuffle=False), schedule
)

model.train()
for batch in train_loader:
    with accelerator.accumulate(model):
        loss = model(**batch).loss
        accelerator.backward(loss)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
    record.log(loss=loss)

model.eval()
hits = []
for batch in eval_loader:
    with torch.no_grad():
        outputs = model(**batch)
    logits = torch.stack([outputs.start_logits, outputs.end_logits], dim=2)
    logits = accelerator.pad_across_processes(logits, dim=1, pad_index=-100)
    answers = torch.stack([batch["start_positions"], batch["end_positions"]], dim=1)
    logits, answers = accelerator.gather_for_metrics((logits, answers))
    hits.append((logits.argmax(1) == answers).all(1))
record.log(exact_match=torch.cat(hits).float().mean())
record.save()
accelerator.end_training()
