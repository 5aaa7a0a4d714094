"""Gives every Python process with this folder on its PYTHONPATH the toy accelerator."""

import torch
import toy_device

toy_device.install()

import transformers.utils  # noqa: E402

# transformers asks only the vendors that it knows.
transformers.utils.is_torch_bf16_gpu_available = torch.toy.is_bf16_supported
