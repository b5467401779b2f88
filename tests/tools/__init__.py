"""Programs that check the project or generate pages of its manual."""
