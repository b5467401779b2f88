"""HTTP/1.1 for the client: connections, and their pool. It sends a request once, and never retries."""
