"""Back up each store on its own machine (`--part`), and publish the result (`seal`)."""
