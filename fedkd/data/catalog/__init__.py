"""Named datasets, which are downloaded and converted on first use."""
