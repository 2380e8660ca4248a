"""The form of an initialization vector (IV), for modules that must not load the ciphers."""

IV_SIZE = 16
META_MARK = b"\0bkctl"
"""The start of the IV of a backupmeta that has an HMAC. No other file may have such an IV."""
