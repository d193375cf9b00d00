"""The client side of federated distillation, implemented as a Flower ClientApp."""
