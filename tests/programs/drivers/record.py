"""What a driver leaves for the suite: its parameters, the metrics that it logged, and how many rows it computed."""

import os

import torch

TIMINGS = ("_runtime", "_per_second", "_time")
"""The endings of the names under which a Trainer logs times."""


def flat_parameters(model):
    """Collective for a sharded model."""
    whole = [each.full_tensor() if hasattr(each, "full_tensor") else each for each in model.parameters()]
    return torch.cat([each.detach().flatten() for each in whole])


class Record:
    """Counts the rows that `layer` puts out with gradients on: what this worker computed, whatever its loader yielded.

    The layer belongs to the model's trunk, so that balancing only an embedding or a head does not count. It is a part
    of a served module, because that module's own hooks see their rank's whole batch. The count is kept outside the
    model, because hpcps does not balance a module whose call changes its own state.
    """

    def __init__(self, model, layer, output_key=None):
        self.model = model
        self.initial = flat_parameters(model)
        self.metrics = {}
        self.num_rows = 0
        compiled_rows = torch.zeros((), dtype=torch.long)  # with an int, each batch would compile the model again
        self.compiled_rows = compiled_rows

        def count(module, inputs, output):
            if not torch.is_grad_enabled():
                return
            num_rows = (output if output_key is None else output[output_key]).shape[0]
            if torch.compiler.is_compiling():
                compiled_rows.add_(num_rows)
            elif not torch._C._len_torch_dispatch_stack():  # hpcps's admission test calls it in a dispatch mode
                self.num_rows += num_rows

        layer.register_forward_hook(count)

    def log(self, **values):
        for name, value in values.items():
            self.metrics.setdefault(name, []).append(float(value.detach() if torch.is_tensor(value) else value))

    def save(self, log_history=()):
        """Write the result, with the log history of a Trainer if there is one."""
        for entry in log_history:
            self.log(**{name: value for name, value in entry.items() if not name.endswith(TIMINGS)})
        final = flat_parameters(self.model)
        result = {
            "final": final,
            "moved": float((final - self.initial).norm()),
            "metrics": self.metrics,
            "num_rows": self.num_rows + int(self.compiled_rows),
        }
        torch.save(result, f"result-{os.environ['RANK']}.pt")
