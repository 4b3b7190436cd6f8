"""The registry keys and stored formats that several components share. They import no component."""
