"""Downloads a model's files, and checks them wherever they come from. Begin with `sanitiser`."""
