"""Execute one round of each protocol: with a server, by gossip or asynchronously."""
