"""Real swarms on one machine: `decentra demo`, and those of `decentra doctor --train`."""
