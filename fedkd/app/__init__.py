"""The application layer: scenarios, engines, deployment, reports and the command line."""
