"""Plant a bug in a restore."""


def plant(monkeypatch, owner, name, spoil):
    """Pass each result of a function through `spoil`."""
    plain = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *a, **k: spoil(plain(*a, **k)))
