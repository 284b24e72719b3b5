"""Regional synchronizers: they add up the pushes of their learners, and pass versions on. See docs/decisions/0032."""
