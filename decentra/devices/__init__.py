"""A machine's memory and accelerators, what a run needs of them, and the plan that fits both."""
