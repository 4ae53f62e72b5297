"""The commands for trying raftreg out: `raftreg demo`, `bench` and `verify`."""
