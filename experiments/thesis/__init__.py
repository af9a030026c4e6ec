"""The claims of the Elastic Gossip thesis (arXiv:1812.02407), and the report's pages about them."""
