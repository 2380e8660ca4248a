"""Back up each store on its own machine (`--part`), and finalize the result (`seal`)."""
