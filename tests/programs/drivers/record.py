"""What a driver leaves for the suite: its parameters before and after training, and how many samples it trained on."""

import os

import torch


def flat_parameters(model):
    """Collective for a sharded model."""
    whole = [each.full_tensor() if hasattr(each, "full_tensor") else each for each in model.parameters()]
    return torch.cat([each.detach().flatten() for each in whole])


class Record:
    """Counts the rows that `layer` puts out with gradients on: what the model got, whatever the loader yielded."""

    def __init__(self, model, layer, rows_per_sample=1, output_key=None):
        self.model = model
        self.initial = flat_parameters(model)
        self.rows_per_sample = rows_per_sample
        self.num_rows = 0  # a tensor that each pass updates is state, which would keep micro-batches in place
        compiled_rows = torch.zeros((), dtype=torch.long)  # with an int, each batch would compile the model again
        self.compiled_rows = compiled_rows

        def count(module, inputs, output):
            if not torch.is_grad_enabled():
                return
            num_rows = (output if output_key is None else output[output_key]).shape[0]
            if torch.compiler.is_compiling():
                compiled_rows.add_(num_rows)
            else:
                self.num_rows += num_rows

        layer.register_forward_hook(count)

    def save(self):
        result = {
            "initial": self.initial,
            "final": flat_parameters(self.model),
            "num_samples": (self.num_rows + int(self.compiled_rows)) // self.rows_per_sample,
        }
        torch.save(result, f"result-{os.environ['RANK']}.pt")
