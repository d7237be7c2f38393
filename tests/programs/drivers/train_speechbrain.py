"""A speaker classifier in SpeechBrain's Brain: filter banks, two modules that it wraps in DDP, and its own loader.

All recordings have one length, because the features of a padded one depend on the others of its batch.
"""

from functools import partial

import speechbrain as sb
import torch
import torch.distributed as dist
from record import Record
from speechbrain.dataio.dataset import DynamicItemDataset
from speechbrain.lobes.features import Fbank
from speechbrain.nnet.CNN import Conv1d
from speechbrain.nnet.linear import Linear
from speechbrain.nnet.losses import nll_loss
from speechbrain.nnet.pooling import AdaptivePool
from speechbrain.processing.features import InputNormalization
from speechbrain.utils.distributed import ddp_init_group

NUM_SPEAKERS = 4


class SpeakerBrain(sb.Brain):
    def compute_forward(self, batch, stage):
        signals, lengths = batch.to(self.device).signal
        features = self.modules.normalize(self.modules.features(signals), lengths)
        return self.modules.classifier(self.modules.encoder(features)).log_softmax(-1)

    def compute_objectives(self, predictions, batch, stage):
        return nll_loss(predictions, batch.speaker.data, batch.signal.lengths)

    def on_stage_end(self, stage, stage_loss, epoch=None):
        record.log(**{f"{stage.name.lower()}_loss": stage_loss})


def make_dataset(count):
    """Each speaker is a pulsing tone in noise."""
    times = torch.arange(1600) / 16000
    recordings = {}
    for index in range(count):
        speaker = index % NUM_SPEAKERS
        tone = torch.sin(2000 * (1 + speaker) * times) * torch.sin(60 * times)
        recordings[str(index)] = {"signal": tone + 0.1 * torch.randn(1600), "speaker": torch.tensor([speaker])}
    return DynamicItemDataset(recordings, output_keys=["id", "signal", "speaker"])


options = {"device": "cpu", "distributed_backend": "gloo", "noprogressbar": True}
ddp_init_group(options)
torch.manual_seed(0)
modules = {
    "features": Fbank(n_mels=12),
    "normalize": InputNormalization(norm_type="sentence"),
    "encoder": torch.nn.Sequential(Conv1d(16, 3, in_channels=12), torch.nn.Tanh(), AdaptivePool(1)),
    "classifier": Linear(NUM_SPEAKERS, input_size=16),
}
record = Record(torch.nn.ModuleDict(modules), modules["encoder"][0])
brain = SpeakerBrain(modules, partial(torch.optim.SGD, lr=0.1), {}, options)
train_set = make_dataset(192)
valid_set = make_dataset(16)
brain.fit(range(3), train_set, valid_set, train_loader_kwargs={"batch_size": 8}, valid_loader_kwargs={"batch_size": 8})
record.save()
dist.destroy_process_group()
