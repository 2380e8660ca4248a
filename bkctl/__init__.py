"""bkctl: consistent, verifiable, restorable backups of TiKV stores from RocksDB directories."""

from __future__ import annotations

__version__ = "0.26.0"


def build_commit() -> str:
    """Return the Git commit that bkctl was installed or is run from, or "" if it is unknown."""
    import json
    from importlib import metadata
    from pathlib import Path

    try:
        direct_url = metadata.distribution("bkctl").read_text("direct_url.json")
        if direct_url and (commit := json.loads(direct_url).get("vcs_info", {}).get("commit_id")):
            return str(commit)[:10]
        git = Path(__file__).parents[1] / ".git"
        if git.is_file():  # in a worktree, .git is a file that points to the Git directory
            git = Path(git.read_text().removeprefix("gitdir: ").strip())
        head = (git / "HEAD").read_text().strip()
        if not head.startswith("ref: "):
            return head[:10]
        common = git / "commondir"
        git = git / common.read_text().strip() if common.exists() else git
        return (git / head.removeprefix("ref: ")).read_text()[:10]
    except (metadata.PackageNotFoundError, OSError, ValueError, AttributeError):
        return ""
