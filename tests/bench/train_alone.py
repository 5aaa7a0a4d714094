"""Fine-tunes with the model and settings of a run, but without joining it, as a baseline."""

from __future__ import annotations

import argparse

from decentra.config import PeerConfig
from decentra.train.recipe import make_trainer


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("invite")
    parser.add_argument("data", nargs="+")
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--accumulation-steps", type=int, default=1)
    parser.add_argument("--bits", type=int, help="of the frozen weights; default: what fits")
    parser.add_argument("--save", help="a folder for the trained model")
    args = parser.parse_args()

    sft = {"max_steps": args.steps, "gradient_accumulation_steps": args.accumulation_steps}
    peer = PeerConfig(data=args.data, bits=args.bits, sft=sft)
    trainer = make_trainer(args.invite, peer, swarm_options=None)
    trainer.train()
    if args.save:
        trainer.save_model(args.save)


if __name__ == "__main__":
    main()
