"""Read the committed changes and the schemas in a br log backup."""
