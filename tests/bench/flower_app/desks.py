"""What the help desks write to fine-tune together with Flower, for `tests.bench.flower`.

As in Flower's example for language models, it is FedAvg on both LoRA matrices, weighted by rows,
with a new optimizer in each round and a cosine decay. That example gives all clients equal steps;
here each desk reads an equal part of its epochs in every round, as with decentra.
"""

import json
import math
import random
import tempfile
from pathlib import Path

import datasets
import peft
import torch
import transformers
import trl
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

LORA_RANK = 8
BATCH_SIZE = 8
NUM_DESKS = 3

client = ClientApp()
server = ServerApp()


def load_model(name):
    base = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    adapter = peft.LoraConfig(
        r=LORA_RANK, lora_alpha=LORA_RANK, target_modules="all-linear", task_type="CAUSAL_LM"
    )
    return peft.get_peft_model(base, adapter)


def rows_of_round(rows, num_epochs, index, num_rounds):
    order = []
    for epoch in range(num_epochs):
        order += random.Random(epoch).sample(rows, len(rows))
    return order[len(order) * index // num_rounds : len(order) * (index + 1) // num_rounds]


@client.train()
def train(message, context):
    config = context.run_config
    index = message.content["config"]["server-round"] - 1
    lines = Path(context.node_config["data"]).read_text().splitlines()
    rows = [json.loads(line) for line in lines]
    batch_rows = rows_of_round(rows, config["epochs"], index, config["rounds"])
    lr = config["lr"] * (1 + math.cos(math.pi * index / config["rounds"])) / 2

    model = load_model(config["model"])
    peft.set_peft_model_state_dict(model, message.content["arrays"].to_torch_state_dict())
    with tempfile.TemporaryDirectory() as folder:
        arguments = trl.SFTConfig(
            output_dir=folder,
            learning_rate=lr,
            lr_scheduler_type="constant",
            num_train_epochs=1,
            per_device_train_batch_size=BATCH_SIZE,
            save_strategy="no",
            # These only save time on a CPU.
            bf16=False,
            activation_checkpointing=False,
            padding_free=True,
            max_length=None,
        )
        dataset = datasets.Dataset.from_list(batch_rows)
        trl.SFTTrainer(model, arguments, train_dataset=dataset).train()

    arrays = ArrayRecord(peft.get_peft_model_state_dict(model))
    metrics = MetricRecord({"num-examples": len(rows)})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)


@server.main()
def serve(grid, context):
    config = context.run_config
    transformers.set_seed(0)
    model = load_model(config["model"])
    strategy = FedAvg(fraction_evaluate=0.0, min_train_nodes=NUM_DESKS)
    arrays = ArrayRecord(peft.get_peft_model_state_dict(model))
    result = strategy.start(grid, arrays, config["rounds"])
    peft.set_peft_model_state_dict(model, result.arrays.to_torch_state_dict())
    model.save_pretrained(config["output"])
