"""Scripts that pretrain and evaluate the bundled backbones. Federated runs do not use them."""
