"""The base classes of AsyncClient, and the helpers of its methods."""
