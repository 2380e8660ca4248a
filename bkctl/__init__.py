"""bkctl: consistent, verifiable, restorable backups of TiKV stores from RocksDB directories."""

from __future__ import annotations

__version__ = "0.3.0"


def build_commit() -> str:
    """The commit that this was installed from, or is checked out; empty if nobody tells."""
    import json
    from importlib import metadata
    from pathlib import Path

    try:
        told = metadata.distribution("bkctl").read_text("direct_url.json")
        if told and (commit := json.loads(told).get("vcs_info", {}).get("commit_id")):
            return str(commit)[:10]
        git = Path(__file__).parents[1] / ".git"
        if git.is_file():  # of a worktree
            git = Path(git.read_text().removeprefix("gitdir: ").strip())
        head = (git / "HEAD").read_text().strip()
        if not head.startswith("ref: "):
            return head[:10]
        common = git / "commondir"
        git = git / common.read_text().strip() if common.exists() else git
        return (git / head.removeprefix("ref: ")).read_text()[:10]
    except (metadata.PackageNotFoundError, OSError, ValueError, AttributeError):
        return ""
