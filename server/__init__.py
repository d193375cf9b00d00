"""The Flower server: collects the clients' predictions and distills the students."""
