"""Read and write objects at a storage URL: one interface, with local and cloud backends."""
