"""Message formats and validation shared by the clients and the server."""
