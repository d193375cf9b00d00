"""What fedkd is compared with: a site alone, pooled training, FedAvg and a curator's DP-SGD."""
