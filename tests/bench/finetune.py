"""A real model: distilgpt2, fine-tuned on Shakespeare by an unchanged ``Trainer`` script under torchrun and --ddp.

Two CPU workers on one host, the second emulated to be three times slower (finetune_script.py). The model is downloaded.

    figure                  what it is
    finetune_throughput     of hpcps over that of torchrun, in the last steps, after the warm-up
    finetune_loss           relative difference of the final validation losses

    python tests/bench/finetune.py [TEXT_FILE]
"""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path

from runs import DATA, DDP_LAUNCHERS, ROOT, Figure, run_program

NUM_TIMED = 6


def run(name: str, text: Path) -> tuple[float, float]:
    """Returns samples per second and the validation loss."""
    out = ROOT / "out" / "bench-finetune" / name
    out.mkdir(parents=True, exist_ok=True)
    launcher = [word.format(out=out) for word in DDP_LAUNCHERS[name].split()]
    script = [str(Path(__file__).with_name("finetune_script.py")), str(text), str(out)]
    run_program([sys.executable, "-m", *launcher, *script], name=name, limit_s=1800, log=out / "run.log")
    result = json.loads((out / "result.json").read_text())
    rate = NUM_TIMED * result["batch"] / (result["ends_s"][-1] - result["ends_s"][-1 - NUM_TIMED])
    print(f"{name:<10}{rate:>8.2f} samples/s, validation loss {result['loss']:.4f}", flush=True)
    return rate, result["loss"]


def main() -> None:
    parser = argparse.ArgumentParser(description="Fine-tune distilgpt2 under torchrun and under hpcps --ddp.")
    parser.add_argument("text", type=Path, nargs="?", default=DATA / "text" / "tinyshakespeare.txt")
    text = parser.parse_args().text.resolve(strict=True)
    (their_rate, their_loss), (rate, loss) = run("torchrun", text), run("hpcps", text)
    print(Figure(name="finetune_throughput", value=rate / their_rate, bar=1.0, at_most=False).line())
    print(Figure(name="finetune_loss", value=abs(loss / their_loss - 1), bar=0.01, at_most=True).line())


if __name__ == "__main__":
    main()
