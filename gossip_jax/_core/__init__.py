"""What all protocols share: their type, argument checks, and how they join an optimizer."""
