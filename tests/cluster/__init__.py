"""A model of a Raft cluster that writes store directories, for the tests of several packages."""
