"""The parts of a generated script that do not depend on its loop: data, model, loss and side effects."""

from __future__ import annotations

import textwrap

from script_choices import NUM_EPOCHS, Choices
from script_losses import LOSSES

__all__ = [
    "DTYPES",
    "MEMORY_FACTOR",
    "after_iteration",
    "after_step",
    "block",
    "definitions",
    "forward",
    "gathering",
    "indented",
    "results",
    "state",
]

DTYPES = {"bf16": "torch.bfloat16", "fp16": "torch.float16"}
MEMORY_FACTOR = 1.4
"""With little memory, a device holds this many times the even batch; the speeds ask for at least 1.5."""
_DEVICE_BYTES = 1 << 30


def block(*parts: str | bool) -> str:
    """Join pieces of code, each without its common indentation. A false one is left out."""
    return "\n".join(textwrap.dedent(str(part)).strip("\n") for part in parts if part)


def indented(head: str, *parts: str | bool) -> str:
    """Return a compound statement, or nothing if its body is empty."""
    body = block(*parts)
    return body and f"{block(head)}\n{textwrap.indent(body, '    ')}"


def definitions(choices: Choices) -> list[str]:
    """Return the constants, the data, the model and the loss."""
    constants = f"""
        RANK = int(os.environ["RANK"])
        EPOCHS = {NUM_EPOCHS}
        BATCH = {choices.batch}
        ACCUMULATION = {choices.accumulation}
        SAMPLES = {choices.num_samples}
        TOKENS = {choices.num_tokens}
        WIDTH = {choices.width}
        CLASSES = {choices.num_classes}
        CLASS_WEIGHTS = torch.linspace(0.5, 2.0, CLASSES)
        """
    data = """
        def make_samples():
            generator = torch.Generator().manual_seed(1)
            x = torch.randn(SAMPLES, TOKENS, 10, generator=generator)
            scores = x[..., :CLASSES] + 3 * torch.randn(SAMPLES, TOKENS, CLASSES, generator=generator)
            mask = (torch.rand(SAMPLES, TOKENS, generator=generator) < 0.4).float()
            mask[torch.arange(SAMPLES), torch.randint(TOKENS, (SAMPLES,), generator=generator)] = 1
            return TensorDataset(x, scores.mean(1).argmax(1), scores.argmax(2), mask, torch.arange(SAMPLES))
        """
    optimizers = {
        "sgd": "return torch.optim.SGD(net.parameters(), lr=0.2 / WIDTH, momentum=0.8, weight_decay=1e-3)",
        "adamw": "return torch.optim.AdamW(net.parameters(), lr=0.05 / WIDTH, eps=1e-3)",
    }
    flat = """
        def flat(tensors):
            return torch.cat([each.detach().flatten() for each in tensors]).cpu()
        """
    optimizer = indented("def make_optimizer(net):", optimizers[choices.optimizer])
    loss = LOSSES[choices.loss]
    criterion = indented(
        "def criterion(out, y, labels, mask):", "logits" in loss and "logits = out.mean(1)", loss, "return loss"
    )
    counting = """
        def count_rows(module, args, output):  # hpcps's admission test runs in a dispatch mode
            if torch.is_grad_enabled() and not torch._C._len_torch_dispatch_stack():
                computed.append(len(output))
        """
    return [block(constants), block(data), _model(choices), criterion, optimizer, block(flat), block(counting)]


def state(choices: Choices) -> str:
    """Return the statements that make the model and the state of the side effects."""
    return block(
        "torch.manual_seed(0)",
        "net = Net().to(device)",
        "initial = flat(net.parameters())",
        "metrics = collections.defaultdict(list)",
        "computed = []",
        "net.qkv.register_forward_hook(count_rows)",
        choices.average != "never" and "average = [each.detach().clone() for each in net.parameters()]",
        choices.teacher != "never" and "teacher = copy.deepcopy(net).requires_grad_(False)",
        choices.callback != "never" and "observed = []",
        _sums_outputs(choices) and "totals = torch.zeros(2, device=device)",
        choices.outputs in ("kept", "gathered") and "kept = []",
        choices.outputs == "gathered" and "gathered = []",
        choices.precision == "fp16"
        and "scaler = torch.amp.GradScaler(device.type, init_scale=2.0**8, growth_interval=10)",
    )


def forward(choices: Choices, model: str, *, autocasts: bool) -> str:
    """Return the statements from a batch to ``loss``; the script ``autocasts`` unless its framework does."""
    call = f"out = {model}(x).float()"
    if autocasts and choices.precision != "fp32":
        call = indented(f"with torch.autocast(device.type, {DTYPES[choices.precision]}):", call)
    distillation = """
        with torch.no_grad():
            target = teacher(x).float()
        loss = loss + 0.2 * F.mse_loss(out, target)
        """
    printing = """
        accuracy = (out.mean(1).argmax(1) == y).float().mean().item()
        print(f"loss {loss.item():.3f}, accuracy {accuracy:.2f}")
        """
    return block(
        call,
        "loss = criterion(out, y, labels, mask)",
        choices.teacher != "never" and distillation,
        choices.outputs == "printed" and printing,
        choices.outputs in ("kept", "gathered") and "kept.append((ids, out.detach()))",
        _sums_outputs(choices) and "totals[0] += out.detach().square().sum()\ntotals[1] += len(x)",
    )


def after_step(choices: Choices, counter: str) -> str:
    """Return the side effects of an optimizer step, whose number is the expression ``counter``."""
    collective = f"""
        if {counter} % 5 == 0:
            norm = net.head.weight.detach().norm()
            dist.all_reduce(norm)
            metrics["norm"].append(norm.item())
            dist.barrier()
        """
    return block(_updates(choices, "step", counter), choices.collective == "step" and collective)


def after_iteration(choices: Choices, counter: str) -> str:
    """Return the side effects of a micro-batch, whose number is the expression ``counter``."""
    collective = f"""
        if {counter} % 7 == 0:
            pooled = totals.clone()
            dist.all_reduce(pooled)
            metrics["energy"].append((pooled[0] / pooled[1]).item())
        """
    return block(_updates(choices, "iteration", counter), _sums_outputs(choices) and collective)


def gathering(choices: Choices, gather: str) -> str:
    """Return the statements that gather an epoch's outputs; ``gather`` is an expression of ``own``."""
    code = f"""
        columns = [torch.cat(column) for column in zip(*kept)]
        gathered.append([{gather} for own in columns])
        kept.clear()
        """
    return block(choices.outputs == "gathered" and code)


def results(choices: Choices) -> str:
    """Return the statements that save what a rank ends with."""
    pairs = "[[each.cpu() for each in pair] for pair in {}]"
    return block(
        'result = {"initial": initial, "parameters": flat(net.parameters())}',
        'result |= {"metrics": dict(metrics), "num_rows": sum(computed)}',
        choices.average != "never" and 'result["average"] = flat(average)',
        choices.teacher != "never" and 'result["teacher"] = flat(teacher.parameters())',
        choices.callback != "never" and 'result["observed"] = observed',
        choices.outputs in ("kept", "gathered") and f'result["{choices.outputs}"] = {pairs.format(choices.outputs)}',
        choices.precision == "fp16" and 'result["scale"] = scaler.get_scale()',
        'torch.save(result, f"result-{RANK}.pt")',
    )


def _sums_outputs(choices: Choices) -> bool:
    """Lightning has ``self.log`` for that."""
    return choices.collective == "iteration" and choices.loop != "lightning"


def _updates(choices: Choices, when: str, counter: str) -> str:
    in_place = """
        for mean, param in zip(average, net.parameters()):
            mean.lerp_(param.detach(), 0.05)
        """
    rebound = """
        for index, param in enumerate(net.parameters()):
            average[index] = 0.95 * average[index] + 0.05 * param.detach()
        """
    by_data = """
        for own, param in zip(teacher.parameters(), net.parameters()):
            own.data.mul_(0.9).add_(param.data, alpha=0.1)
        """
    by_foreach = """
        with torch.no_grad():
            torch._foreach_lerp_(list(teacher.parameters()), list(net.parameters()), 0.1)
        """
    return block(
        choices.average == when and (in_place, rebound)[choices.style],
        choices.teacher == when and (by_data, by_foreach)[choices.style],
        choices.callback == when and f"observed.append(({counter}, flat(net.parameters())))",
    )


def _model(choices: Choices) -> str:
    fused = "x = self.norm(x + F.scaled_dot_product_attention(q, k, v)[:, 0])"
    math = f"""
        with sdpa_kernel(SDPBackend.MATH if RANK else SDPBackend.FLASH_ATTENTION):  # older GPUs lack the fused kernel
            {fused}
        """
    eager = f"""
        if RANK:  # older GPUs lack the fused kernels
            x = (x + ((q @ k.transpose(2, 3) * WIDTH**-0.5).softmax(3) @ v)[:, 0]).float()
            x = x - x.mean(2, keepdim=True)
            x = x * torch.rsqrt(x.square().mean(2, keepdim=True) + 1e-5) * self.norm.weight + self.norm.bias
        else:
            {fused}
        """
    sample_bytes = int(_DEVICE_BYTES / (MEMORY_FACTOR * choices.batch))
    workspace = f"x.new_empty((len(x), {sample_bytes}), dtype=torch.uint8)  # as a large model's activations"
    constructor = """
        def __init__(self):
            super().__init__()
            self.embed = nn.Linear(10, WIDTH)
            self.qkv = nn.Linear(WIDTH, 3 * WIDTH, bias=False)
            self.norm = nn.LayerNorm(WIDTH)
            self.head = nn.Linear(WIDTH, CLASSES)
        """
    method = indented(
        "def forward(self, x):",
        choices.has_little_memory and workspace,
        "x = F.gelu(self.embed(x))",
        "q, k, v = self.qkv(x)[:, None].chunk(3, dim=3)",
        {"same": fused, "math": math, "eager": eager}[choices.kernels],
        "return self.head(x)",
    )
    return indented("class Net(nn.Module):", f"{block(constructor)}\n\n{method}")
