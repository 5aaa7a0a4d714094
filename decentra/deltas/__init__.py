"""Model fragments, compression codecs and the outer step. Independent of networking and time."""
