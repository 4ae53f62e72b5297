"""`raftreg consul`: migration from Consul. It uses only the two HTTP APIs, and keeps no state."""
