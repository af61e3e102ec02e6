"""What the benchmarks share: arguments, consortia, simulations and measurements."""
