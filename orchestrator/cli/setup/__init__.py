"""Commands that set up, change, back up and remove a site."""
