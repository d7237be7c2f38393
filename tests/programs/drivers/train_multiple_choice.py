"""Multiple choice with a pretrained BERT in an accelerate loop. The model flattens four endings into four rows."""

import torch
from accelerate import Accelerator
from accelerate.utils import set_seed
from record import Record
from stories import ENCODER, NO_DROPOUT, THINGS, stories
from torch.utils.data import DataLoader
from transformers import AutoModelForMultipleChoice, AutoTokenizer, DataCollatorForMultipleChoice, get_scheduler


def encode(story):
    endings = [f"{story.person} now has {thing}." for thing in THINGS]
    return {**tokenizer([story.english] * len(endings), endings), "labels": list(THINGS).index(story.thing)}


def make_loader(count, seed, shuffle):
    collate = DataCollatorForMultipleChoice(tokenizer)
    return DataLoader([encode(each) for each in stories(count, seed)], 3, shuffle=shuffle, collate_fn=collate)


accelerator = Accelerator(cpu=True)
set_seed(0)
tokenizer = AutoTokenizer.from_pretrained(ENCODER)
net = AutoModelForMultipleChoice.from_pretrained(ENCODER, **NO_DROPOUT)
record = Record(net, net.bert.encoder.layer[0].output)
train_loader = make_loader(60, seed=0, shuffle=True)
optimizer = torch.optim.SGD(net.parameters(), lr=0.05)
schedule = get_scheduler("linear", optimizer, 0, len(train_loader))
model, optimizer, train_loader, eval_loader, schedule = accelerator.prepare(
    net, optimizer, train_loader, make_loader(10, seed=1, shuffle=False), schedule
)

model.train()
total_loss = 0
for batch in train_loader:
    with accelerator.accumulate(model):
        loss = model(**batch).loss
        total_loss += loss.detach()
        accelerator.backward(loss)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()

model.eval()
hits = []
for batch in eval_loader:
    with torch.no_grad():
        predictions = model(**batch).logits.argmax(-1)
    hits.append(accelerator.gather_for_metrics(predictions == batch["labels"]))
record.log(train_loss=total_loss / len(train_loader), accuracy=torch.cat(hits).float().mean())
record.save()
accelerator.end_training()
