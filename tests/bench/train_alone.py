"""Fine-tunes with the model and settings of a run, but without joining it, as a baseline."""

from __future__ import annotations

import argparse

from decentra.recipes.finetune import train


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("invite")
    parser.add_argument("data", nargs="+")
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--accumulation-steps", type=int, default=1)
    parser.add_argument("--bits", type=int, help="of the frozen weights; default: what fits")
    parser.add_argument("--save", help="a folder for the trained model")
    args = parser.parse_args()

    trainer = train(
        args.invite,
        args.data,
        [],
        args.bits,
        max_steps=args.steps,
        gradient_accumulation_steps=args.accumulation_steps,
    )
    if args.save:
        trainer.save_model(args.save)


if __name__ == "__main__":
    main()
