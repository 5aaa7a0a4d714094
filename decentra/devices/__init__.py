"""Hardware detection, resource estimates for a run, and device placement planning.

## Devices and ranks

A pure function selects the device, precision, quantization, micro-batch size and parallelism
strategy (`devices/plan.py`), from hardware information that only `runtime/devices.py` reads. After
an out-of-memory error or another `PlanFailed`, the trainer restarts with another configuration
(`cli/joining/trainer_process.py`).

With several devices, `join` starts one rank per device (`cli/joining/launcher.py`), and the
`Trainer` uses DDP or FSDP2. Only rank 0 has a sidecar. After each step, the ranks agree on the next
action, and transfer weights one fragment at a time (`runtime/ranks.py`).
"""
