"""What all commands share: options, requests to the nodes, input files and output."""
