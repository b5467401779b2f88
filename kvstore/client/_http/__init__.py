"""HTTP/1.1 for the client: connections, their pool, and common headers. It sends a request once, and never retries."""
