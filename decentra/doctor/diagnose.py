"""Selects the applicable `decentra doctor` checks and runs them in order.

The local checks cover disk space, key files, memory and accelerators. Given an invite, the network
checks also contact the run's bootstrap nodes, which provide peer discovery, and its averaging
service, which is the coordinator on the host. The service returns the run's configuration (the
manifest), which is used to estimate whether the model fits on this machine.
"""

import asyncio
from pathlib import Path

from decentra.config import Manifest, RunKind
from decentra.doctor import machine, network
from decentra.doctor.finding import Finding, Level
from decentra.doctor.local_host import LocalHost, check_reach, explain_no_response
from decentra.errors import ConfigError
from decentra.protocol.auth.invite import Invite
lazy from decentra.devices.forecast import lr_warning
lazy from decentra.devices.plan import PlanRequest
lazy from decentra.devices.survey import plan_local_device

HOST_PORTS = (7410, 7411)  # Default ports of the bootstrap node and the averaging service.


async def diagnose(
    state_dir: Path, invite: Invite | None, local_host: LocalHost | None = None
) -> list[Finding]:
    """Runs all applicable checks and returns their findings.

    The checks usually take a few seconds, and at most about two minutes.

    Args:
        state_dir: The peer's state directory, which does not have to exist.
        invite: Invite of the run to join, or None to check whether this machine can host a run.
        local_host: The host's network settings, if the run is hosted on this machine.
    """
    findings = await asyncio.to_thread(machine.check_disk, state_dir)
    findings += machine.check_keys(state_dir)
    findings.append(machine.check_memory())
    findings.append(await asyncio.to_thread(_check_accelerators))
    if invite is None:
        findings += await asyncio.to_thread(machine.check_ports, HOST_PORTS)

    async with network.probe_node() as (node, node_finding):
        findings.append(node_finding)
        if invite is None:
            return findings + await network.check_proxy((), is_needed=False)
        node_findings = await network.check_nodes(invite, node)

    service_findings, manifest = await network.check_service(invite)
    if local_host is None:
        is_silent = any(finding.level is Level.UNREACHABLE for finding in service_findings)
        findings += await network.check_proxy(invite.services, is_needed=is_silent)
    if manifest is not None:
        findings += network.downgrade_if_service_works(node_findings) + service_findings
        if local_host is not None:
            findings.append(await check_reach(local_host, invite))
        return findings + await asyncio.to_thread(_check_run, manifest)

    token, service = service_findings
    if service.level is not Level.UNREACHABLE:
        return [*findings, *node_findings, token, service]
    if local_host is not None:
        return [*findings, token, explain_no_response(local_host)]
    service = network.explain_unreachable_service(service, node_findings)
    return [*findings, *node_findings, token, service]


def _check_run(manifest: Manifest) -> list[Finding]:
    findings = []
    if manifest.kind is not RunKind.CUSTOM:
        findings.append(_check_memory_for_run(manifest))
    warning = lr_warning(manifest)
    if warning:
        fix = "ask the organiser for a run with a lower learning_rate"
        findings.append(Finding("learning rate", Level.WARN, warning, fix))
    return findings


def _check_memory_for_run(manifest: Manifest) -> Finding:
    check = "memory for this run"
    try:
        plan = plan_local_device(manifest, PlanRequest())
    except ConfigError as error:
        # Actual sequences may be shorter than the maximum, and the peer may train fewer experts.
        fix = "'decentra join' recomputes this estimate for your data and options"
        try:
            plan_local_device(manifest, PlanRequest(num_experts=1, length=1))
        except ConfigError:
            return Finding(check, Level.FAIL, str(error), "use a machine with more memory")
        return Finding(check, Level.WARN, str(error), fix)
    return Finding(check, Level.OK, "; ".join(plan.reasons))


def _check_accelerators() -> Finding:
    try:
        from decentra.doctor.accelerators import check_accelerators
    except (ImportError, OSError) as error:
        return Finding("device", Level.FAIL, f"failed to import torch: {error}", "reinstall torch")
    return check_accelerators()
