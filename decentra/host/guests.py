"""Tells a run that it has members, and tells the organiser whether an invite is safe to post.

`decentra invite` may run while the host is offline, so it leaves a note in the run's directory.
"""

from decentra.config import Manifest
from decentra.protocol.placement import num_needed_members
from decentra.protocol.run_state import RunState
from decentra.runs.run_dir import RunDir
from decentra.storage.files import Folder

MEMBERS_NOTE = "members"


def note_members(run: RunDir) -> None:
    """Notes that the run has members, or that the organiser has invited some by name."""
    Folder(run.invitees).replace(MEMBERS_NOTE, b"")


def has_invited_members(run: RunDir) -> bool:
    return (run.invitees / MEMBERS_NOTE).exists()


def is_safe_to_post(run: RunDir, manifest: Manifest, state: RunState) -> bool:
    """Returns whether the run checks the work of strangers with a shared or open invite."""
    has_members = state.judges_guests or has_invited_members(run)
    return manifest.outer.judges_guests and has_members and not manifest.accepts_own_data


def describe_shared_invite(run: RunDir, manifest: Manifest, state: RunState) -> str:
    """Returns a warning if strangers with a shared or open invite could ruin the model, or ""."""
    if is_safe_to_post(run, manifest, state):
        return ""
    unsafe = "this invite is unsafe to post in public: a few colluding peers could ruin the model"
    if manifest.allow_own_data:
        return f"{unsafe}. Guests cannot be checked against members that train on other data."
    if not manifest.outer.judges_guests:
        return f"{unsafe}. Only a new asynchronous run on a public dataset can check its guests."
    return (
        f"{unsafe}, because the run has no members to check its guests against. Invite "
        f"{num_needed_members(state.rules)} people whom you know by name: "
        "decentra invite RUN_DIR NAME,NAME"
    )
