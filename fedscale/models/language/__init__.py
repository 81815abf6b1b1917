"""Tokenization, prompt tuning and fine-tuning for Hugging Face language models."""
