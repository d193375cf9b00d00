"""Dataset readers for local files and the Hugging Face Hub."""
