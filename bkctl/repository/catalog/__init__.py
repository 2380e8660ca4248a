"""List the backups of a repository, with their scopes and chains."""
