"""HTML reports, terminal tables and exports of run results."""
