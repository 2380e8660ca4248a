"""A seeded campaign that damages real stores and judges what bkctl rescues from them."""
