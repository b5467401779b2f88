"""Scripted and faulty stand-ins for servers, clients and transports."""
