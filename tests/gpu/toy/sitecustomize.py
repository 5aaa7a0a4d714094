"""Gives every Python process with this folder on its PYTHONPATH the toy accelerator."""

import toy_device

toy_device.install()
