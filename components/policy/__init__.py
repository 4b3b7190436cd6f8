"""Rules that several components, or a component and the commands, must apply alike."""
