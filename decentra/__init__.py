"""Decentralized fine-tuning and pretraining of one model across machines on the internet."""

from decentra.runtime.hub_kernels import block_bitsandbytes_kernels
from decentra.runtime.telemetry import disable_telemetry
lazy from decentra.config.peer import SidecarOptions
lazy from decentra.inference.routing.router import Router
lazy from decentra.simulation.own_model import simulate
lazy from decentra.swarm.callback import SwarmCallback
lazy from decentra.swarm.privacy_budget import PrivacyBudget
lazy from decentra.swarm.swarm import Swarm

__version__ = "0.5.0"
__all__ = ["PrivacyBudget", "Router", "SidecarOptions", "Swarm", "SwarmCallback", "simulate"]

# These calls run at import time because every decentra process imports this module before it
# loads a model.
block_bitsandbytes_kernels()
disable_telemetry()
